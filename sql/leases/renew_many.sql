-- Renews up to 1,000 leases in one commit, and returns the 1-based indexes of the renewed ones. Each lasts
-- for its own ttl. The conditions are those of fencegate.renew.
--
-- It waits for no row, so one fence cannot hold up the others. A lease whose index is missing may therefore
-- still be held: call fencegate.renew for it.
create or replace function fencegate.renew_many(fences text[], tokens text[]) returns int[]
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set plan_cache_mode = force_generic_plan set enable_seqscan = off
as $$
declare
    run text := fencegate.server_run();
    renewed int[];
begin
    if pg_is_in_recovery() then
        perform fencegate.refuse_standby();
    end if;
    perform fencegate.require_lease_privilege();
    if (cardinality(fences) = cardinality(tokens) and cardinality(fences) <= 1000) is not true then
        raise exception 'fences and tokens must be lists of the same length, at most 1000'
            using errcode = 'invalid_parameter_value';
    end if;
    -- A client that stalls before its commit would keep the rows locked.
    perform fencegate.limit_idle_time('3s');
    with held as materialized (
        select l.name, w.n
          from unnest(fences, tokens) with ordinality w(fence, token, n)
         cross join lateral (
            select t.name from fencegate.current_token t
             where t.name = w.fence collate "C"
               and t.holder = fencegate.token_hash(w.token) and fencegate.is_renewable(t, run)
               for no key update skip locked) l
    ), extended as (
        update fencegate.current_token t
           set expires_at = clock_timestamp() + coalesce(t.ttl, t.lock_ttl), server_run = run
         where t.name = any (array(select h.name from held h))
    )
    select array_agg(h.n order by h.n) into renewed from held h;
    -- As in fencegate.renew. It locks a sequence, which fencegate.uninstall also locks after current_token.
    if renewed is null or current_setting('synchronous_commit') not in ('on', 'remote_apply')
       or current_setting('client_min_messages') = 'error' then
        perform fencegate.require_durable_commit();
    end if;
    return coalesce(renewed, '{}');
end;
$$;
