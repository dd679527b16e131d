-- What the released program sends. It may run beside a newer schema.
insert into fencegate.idempotency_key as k (scope, fingerprint, expires_at)
    values ($1, $2, clock_timestamp() + $3)
    on conflict (scope) do update
    set fingerprint = excluded.fingerprint, versions = null, existed = null,
    expires_at = excluded.expires_at
    where k.expires_at <= clock_timestamp()
    returning true;
insert into fencegate.record (fence, key, value, content_type, version, token)
    select w.fence, w.key, '', '', 0, 0
    from unnest($1::text[], $2::text[]) with ordinality w(fence, key, n)
    order by w.n
    on conflict (fence, key) do update set version = 0 where false;
select b.protected_table, b.problem,
    concat_ws(' ', '--fence ' || quote_literal(p.fence), '--column ' || quote_literal(p.fence_column),
    case p.mode when 'report' then '--mode report' end,
    case when cardinality(p.operations) < 3 then '--operations ' || array_to_string(p.operations, ',') end) as arguments
    from fencegate.broken_protections() b
    join fencegate.protected_table p on format('%I.%I', p.schema_name, p.table_name) = b.protected_table;
select fencegate.delete_idle_fences($1);
select fencegate.force_release($1, $2);
select fencegate.protect($1::oid, $2, $3::name, $4, $5);
select fencegate.record_rejections($1, $2, $3, $4, $5, $6, $7, $8);
select fencegate.renew($1, $2) as renewed,
    (select (extract(epoch from f.ttl) * 1000)::bigint from fencegate.fences f where f.name = $1) as ttl_ms;
select fencegate.replace_tokens($1, $2, $3, $4, $5, $6, $7, $8);
select fencegate.unprotect($1::oid);
select format('%I.%I', p.schema_name, p.table_name) as "table", p.fence, p.fence_column as "column",
    case when b.problem is null then p.mode else 'NOT PROTECTED' end as mode
    from fencegate.protected_table p
    left join fencegate.broken_protections() b on b.protected_table = format('%I.%I', p.schema_name, p.table_name)
    order by 1;
select id, at, fence, reason, presented, current,
    (extract(epoch from late) * 1000)::bigint as late_ms, source, client, relation, count
    from fencegate.rejection where ($1::text is null or fence = $1) and id < $2
    order by id desc limit $3;
select key, version, content_type, octet_length(value) as length, updated_at
    from fencegate.record where fence = $1 and key >= $2 and key < $3 and key > $4
    order by key limit $5;
select max(version) from fencegate.migration where success;
select name, number, held, service, label, granted_at, expires_at - clock_timestamp() as expires_in
    from fencegate.fences
    where name >= $1 and starts_with(name, $1) and name > $2
    order by name limit $3;
select name, number, held, service, label, granted_at, expires_at - clock_timestamp() as expires_in
    from fencegate.fences where name = $1;
select number, server_run, generation from fencegate.fence_state($1);
select outcome, item, version, existed, current, fence, key
    from fencegate.write_record($1, $2, $3, $4, $5, $6);
select outcome, item, version, existed, current, fence, key
    from fencegate.write_records($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, waits => $12);
select r.version, case when w.needs_value then r.value end as value, r.content_type,
    fencegate.new_version() as now
    from unnest($1::text[], $2::text[], $3::boolean[]) with ordinality w(fence, key, needs_value, n)
    join fencegate.record r on r.fence = w.fence and r.key = w.key
    order by w.n;
select reason, current from fencegate.refusal($1, $2);
select t.n from unnest($1::text[], $2::bytea[]) with ordinality t(fence, holder, n)
    where not fencegate.admits(t.fence, t.holder) limit 1;
select token, case when token is null then (select number from fencegate.fence_state($1)) end as number
    from fencegate.acquire($1, $2, $3, $4, $5) token;
select value, content_type, version, updated_at
    from fencegate.record where fence = $1 and key = $2;
update fencegate.idempotency_key set versions = $2, existed = $3 where scope = $1;
update fencegate.record r
    set value = w.value, content_type = w.content_type, version = w.version, token = w.token,
    updated_at = clock_timestamp()
    from unnest($1::text[], $2::text[], $3::bytea[], $4::text[], $5::bigint[], $6::bigint[])
    w(fence, key, value, content_type, version, token)
    where r.fence = w.fence and r.key = w.key;
