-- Writes a batch of records, for the gateway. Call it in a transaction that does nothing else. Each write gets a separate answer, and a
-- refused one stops no other.
--
-- Arguments, by token: the fence, and the token's number and SHA-256. By write: the place of its token in those arrays, the record's key,
-- whether it puts or deletes, the value, its media type, the condition (0 none, 1 absent, 2 present, 3 this version), that version, and
-- how many earlier puts of the same record it replaces, each of which gets a version below the last one.
-- `waits`: whether to wait a moment for records that others have locked. The whole batch fails if that is not enough. If not, they are skipped.
--
-- Outcomes: busy, stale and not-renewed for a token; written, condition and again (others have locked the record, or have just made it) for
-- a write.
create or replace function fencegate.write_records(
    fences text[], numbers bigint[], holders bytea[],
    tokens int[], keys text[], puts boolean[], contents bytea[], content_types text[],
    conditions smallint[], versions bigint[], replaced int[], waits boolean
) returns table (outcome text, item int, version bigint, existed boolean, current bigint, fence text, key text)
    language plpgsql volatile
    set search_path = pg_catalog, pg_temp
    -- For records that others are inserting: nothing can skip those.
    set lock_timeout = '10ms'
    set plan_cache_mode = force_generic_plan
    set enable_hashjoin = off
    set enable_mergejoin = off
    set enable_seqscan = off
as $$
#variable_conflict use_column
declare
    verdicts text[];
    found_versions bigint[];
    writable boolean[];
    setting text;
    now bigint;
    -- Whether all are puts without a condition.
    plain boolean := waits and true = all (puts) and 0 = all (conditions);
begin
    if current_setting('transaction_isolation') not like 'read %' then
        raise exception 'fencegate.write_records needs a read committed transaction'
            using errcode = 'invalid_transaction_state', hint = 'begin isolation level read committed';
    end if;
    if current_setting('client_min_messages') = 'error' then
        -- The client has to learn it if the commit does not wait for a synchronous standby to the end.
        setting := set_config('client_min_messages', 'warning', true);
    end if;

    -- A token that is still current, but was not admitted, is being replaced.
    verdicts := array(
        select case when t.admitted = t.fence collate "C" then 'admit'
                    else coalesce((fencegate.refusal(t.fence, t.holder)).reason, 'busy') end
          from unnest(fences, holders, fencegate.admitted_fences(holders))
               with ordinality t(fence, holder, admitted, n)
         order by t.n);
    if exists (select from unnest(verdicts) v where v <> 'admit') then
        return query
            select verdicts[t.n], t.n::int, null::bigint, null::boolean,
                   (select c.number from fencegate.current_token c where c.name = t.fence),
                   null::text, null::text
              from unnest(fences) with ordinality t(fence, n)
             where verdicts[t.n] <> 'admit';
    end if;
    now := fencegate.new_version();

    if waits then
        setting := set_config('lock_timeout', '50ms', true);
    end if;

    if not plain then
        -- Joins the queues for locked records: `skip locked` alone would hardly ever find a busy one free.
        if waits then
            perform from unnest(tokens, keys) w(token, key)
                    cross join lateral (
                        select from fencegate.record r
                         where verdicts[w.token] = 'admit' and r.fence = fences[w.token] and r.key = w.key for update) r;
        end if;
        -- Locks the rows that are free, in their order.
        found_versions := array(
            select r.version
              from unnest(tokens, keys) with ordinality w(token, key, n)
              left join lateral (
                  select r.version from fencegate.record r
                   where verdicts[w.token] = 'admit' and r.fence = fences[w.token] and r.key = w.key
                     for update skip locked) r on true
             order by w.n);
        -- Null if the row exists, but is not free.
        writable := array(
            select case when found_versions[w.n] is null and exists (
                            select from fencegate.record r where r.fence = fences[w.token] and r.key = w.key
                            offset 0) then null
                        when w.condition = 0 then true
                        when w.condition = 1 then found_versions[w.n] is null
                        when w.condition = 2 then found_versions[w.n] is not null
                        else found_versions[w.n] is not distinct from w.version end
              from unnest(tokens, keys, conditions, versions) with ordinality w(token, key, condition, version, n)
             order by w.n);
        return query
            select case when writable[w.n] is null then 'again' else 'condition' end, w.n::int, found_versions[w.n],
                   null::boolean, null::bigint, null::text, null::text
              from unnest(tokens) with ordinality w(token, n)
             where verdicts[w.token] = 'admit' and writable[w.n] is not true;

        -- A record that was absent a moment ago may have been made since.
        return query
            with made as (
                insert into fencegate.record (fence, key, value, content_type, version, token)
                select fences[w.token], w.key, w.content, w.content_type, now, numbers[w.token]
                  from unnest(tokens, keys, puts, contents, content_types, conditions)
                       with ordinality w(token, key, put, content, content_type, condition, n)
                 where verdicts[w.token] = 'admit' and writable[w.n] and w.put and w.condition = 1
                 order by w.n
                on conflict (fence, key) do nothing
                returning fence, key, version
            )
            select case when m.version is null then 'again' else 'written' end, w.n::int, m.version, false,
                   null::bigint, null::text, null::text
              from unnest(tokens, keys, puts, conditions) with ordinality w(token, key, put, condition, n)
              left join made m on m.fence = fences[w.token] and m.key = w.key
             where verdicts[w.token] = 'admit' and writable[w.n] and w.put and w.condition = 1;

        delete from fencegate.record
         where ctid = any (array(
            select (select r.ctid from fencegate.record r where r.fence = fences[w.token] and r.key = w.key)
              from unnest(tokens, keys, puts) with ordinality w(token, key, put, n)
             where verdicts[w.token] = 'admit' and writable[w.n] and not w.put));
        return query
            select 'written', w.n::int, null::bigint, found_versions[w.n] is not null, null::bigint, null::text, null::text
              from unnest(tokens, puts) with ordinality w(token, put, n)
             where verdicts[w.token] = 'admit' and writable[w.n] and not w.put;
        -- A delete that finds nothing may rely on a commit that no standby has yet.
        if found then
            perform fencegate.require_durable_commit();
        end if;
    end if;

    return query
        insert into fencegate.record as r (fence, key, value, content_type, version, token)
        select fences[w.token], w.key, w.content, w.content_type, now + w.replaced, numbers[w.token]
          from unnest(tokens, keys, puts, contents, content_types, conditions, replaced)
               with ordinality w(token, key, put, content, content_type, condition, replaced, n)
         where verdicts[w.token] = 'admit' and (plain or (writable[w.n] and w.put and w.condition <> 1))
         order by w.n
        on conflict (fence, key) do update
            set value = excluded.value, content_type = excluded.content_type,
                -- The replaced puts have the versions just below.
                version = greatest(excluded.version, r.version + 1 + (excluded.version - now)),
                token = excluded.token, updated_at = clock_timestamp()
        returning 'written', null::int, r.version, r.xmax <> 0, null::bigint, r.fence, r.key;
end;
$$;
