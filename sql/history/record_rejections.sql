-- Stores refused writes that a program or a gateway has gathered. Each array has one entry for a fence and
-- a token.
-- `relation` and `key` say what one of these writes was meant for.
create or replace function fencegate.record_rejections(
    source text, client text[], fence text[], reason text[], presented bigint[], current bigint[], age_ms bigint[], count bigint[],
    relation text[] default null, key text[] default null
) returns void
    language sql volatile security definer set search_path = pg_catalog, pg_temp
begin atomic
    insert into fencegate.rejection (source, at, client, fence, reason, presented, current, late, count,
                                     relation, key)
    select record_rejections.source, clock_timestamp() - r.age_ms * interval '1 ms',
           fencegate.shorten(r.client, 200), fencegate.shorten(r.fence, 200), fencegate.shorten(r.reason, 40),
           r.presented, r.current,
           case when r.reason <> 'other-fence'
                then fencegate.lateness(r.fence, r.presented, r.current,
                                        clock_timestamp() - r.age_ms * interval '1 ms') end,
           r.count, fencegate.printable(r.relation), fencegate.printable(r.key)
      from unnest(client, fence, reason, presented, current, age_ms, count, relation, key)
           as r (client, fence, reason, presented, current, age_ms, count, relation, key);
    select fencegate.prune_rejections();
end;
