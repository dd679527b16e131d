-- Advises a member of a group that shares `total` fences. The members are the holders of a semaphore's slots,
-- and `slot` is the caller's, such as `billing.slot-2`.
--
-- `quota` is how many fences the caller should hold. The quotas add up to `total`, and differ by at most one.
-- The oldest members get the larger ones, so that a join or an exit moves as few fences as possible. The
-- quota is null while the slot is not held, or has not been renewed in time.
--
-- A member below its quota calls again, with the number of fences that it has in `held`, and the names of the
-- others in `candidates`. `free` then has as many free candidates as the member lacks, if there are so many.
--
-- The function writes nothing, and its result is only advice. The leases decide who may write.
create or replace function fencegate.share(
    slot text, total int, held int default 0, candidates text[] default '{}', out quota int, out free text[]
)
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
as $$
declare
    prefix text := substring(slot from '^(.+\.slot-)[1-9][0-9]*$');
begin
    if pg_is_in_recovery() then
        perform fencegate.refuse_standby();
    elsif prefix is null then
        raise exception 'slot must be the name of a slot, such as billing.slot-1, not %', quote_nullable(slot)
            using errcode = 'invalid_parameter_value';
    elsif (total >= 0 and held >= 0) is not true then
        raise exception 'total and held must not be negative or null'
            using errcode = 'invalid_parameter_value';
    end if;
    select (total + count(*) - min(m.place) filter (where m.name = slot)) / nullif(count(*), 0) into quota
      from (select t.name, row_number() over (order by t.granted_at, t.name) as place
              from fencegate.current_token t
             -- After a restart of Postgres, fencegate.is_held alone would revive the dead members of etcd.
             where fencegate.is_slot(t.name, prefix)
               and fencegate.is_held(t) and t.expires_at > fencegate.clock()) m;
    -- In random order, so that two members seldom ask for the same fence. Nor can a fence that only looks
    -- free, such as one that etcdctl has locked, hide the others.
    free := array(
        select c.name
          from (select n from unnest(candidates) n where n is not null group by n order by random()) c(name)
          left join lateral (select fencegate.is_held(t) or fencegate.is_reserved(t, null) as is_taken
                               from fencegate.current_token t
                              where t.name = c.name collate "C" offset 0) f on true
         where f.is_taken is not true
         limit greatest(quota - held, 0));
end;
$$;
