-- Begins the gateway's batch of row writes. Each write has a fence, a token, and the hexadecimal hash of its
-- idempotency key or null. Returns the 1-based indexes of the writes that may run: their token is admitted
-- under their fence, and their key is claimed and unused. The gateway runs the others one by one.
--
-- If no write may run, this raises an error. Otherwise the statement would still fire the table's statement
-- triggers, which would record a refusal.
create or replace function fencegate.enter_batch(fences text[], tokens text[], keys text[]) returns int[]
    language plpgsql volatile set search_path = pg_catalog, pg_temp
    set enable_seqscan = off set plan_cache_mode = force_generic_plan
as $$
declare
    indexes int[];
    setting text;
begin
    -- A write that waits for a lock holds up the other tenants of its batch.
    setting := set_config('lock_timeout', '50ms', true);
    indexes := array(
        select w.n
          from unnest(fences, keys,
                      fencegate.admitted_fences(array(select fencegate.token_hash(t) from unnest(tokens) t)))
               with ordinality w (fence, key, admitted, n)
         where case when w.admitted is distinct from w.fence collate "C" then false
                    when w.key is null then true
                    -- A key that occurs twice is claimed only for its first write.
                    else array_position(keys, w.key) = w.n
                         and pg_try_advisory_xact_lock(fencegate.token_lock(decode(w.key, 'hex'))) end);
    -- As in fencegate.claim_idempotency_key, a later statement looks for the key, so it sees the commit of the
    -- request that had the lock before.
    select array_agg(n), set_config('fencegate.token', string_agg(distinct tokens[n] collate "C", ' '), true)
      into indexes, setting
      from unnest(indexes) n
     where not exists (select from fencegate.idempotency_key k where k.scope = decode(keys[n], 'hex') offset 0);
    if indexes is null then
        raise exception 'fencegate: the gateway runs the writes of this batch one by one';
    end if;
    -- For fencegate.admitted_values.
    setting := set_config('fencegate.batch', 'on', true);
    return indexes;
end;
$$;
