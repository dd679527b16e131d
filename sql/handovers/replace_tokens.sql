-- Takes and releases several fences in one transaction, and returns the places of those for which it did. A place has either the token to
-- release, or the arguments of fencegate.take.
--
-- The steps are those of fencegate.replace_token, but it waits for nothing. It leaves a fence alone if a transaction writes under the old token,
-- if another client is changing the row, or if the row is not as expected: call fencegate.take or fencegate.release for such a fence.
create or replace function fencegate.replace_tokens(
    fences text[], released text[], numbers bigint[], server_runs text[], generations uuid[],
    services text[], labels text[], nonces uuid[], ttls interval[] default null
) returns int[]
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
    set plan_cache_mode = force_generic_plan set enable_hashjoin = off set enable_mergejoin = off set enable_seqscan = off
    set jit = off
as $$
declare
    run text := fencegate.server_run();
    -- The holders whose lock this transaction has; empty where there was none, null where a transaction still writes.
    ended bytea[];
    change record;
    replaced int[] := '{}';
begin
    perform fencegate.require_lease_privilege();
    perform fencegate.prepare_handover();
    ended := array(
        select case when t.holder is null then '' when fencegate.try_lock_token(t.holder) then t.holder end
          from unnest(fences) with ordinality w(fence, n)
          left join lateral (select t.holder from fencegate.current_token t
                              where t.name = w.fence offset 0) t on true
         order by w.n);
    -- In a later statement, which sees what was committed before the locks were free.
    for change in
        with expected as materialized (
            select l.ctid, l.seen, w.n, w.number, case when w.released is null then w.ttl end as ttl,
                   case when w.released is null
                        then fencegate.token_hash(fencegate.make_token(w.number, w.nonce, run)) end as holder
              from unnest(fences, released, numbers, server_runs, generations, nonces, ended, services, ttls)
                   with ordinality w(fence, released, number, server_run, generation, nonce, ended, service,
                                     ttl, n)
             cross join lateral (
                select t.ctid, t as seen from fencegate.current_token t
                 where t.name = w.fence and coalesce(t.holder, '') = w.ended
                   and case when w.released is null
                            then w.server_run = run and w.generation = t.generation
                                 and w.number > t.number and w.number <= 1::bigint << 62
                                 and (fencegate.reserved_until(t) > clock_timestamp()) is not true
                                 and (w.ttl is null or fencegate.is_ttl(w.ttl)
                                                       and not fencegate.is_held_elsewhere(t, w.service))
                                 -- fencegate.take decides whether the holder's turn goes on.
                                 and (w.ttl is not null or not fencegate.is_granted_to(t, w.nonce))
                            else t.holder = fencegate.token_hash(w.released) and t.server_run = run
                                 -- A scheduled run needs its verdict.
                                 and not fencegate.is_scheduled_run(t) end
                   for update of t skip locked) l
        )
        update fencegate.current_token t
           set number = coalesce(e.number, t.number), holder = e.holder, server_run = run,
               timeline = case when t.server_run = run then t.timeline else fencegate.timeline() end,
               ttl = null, lock_ttl = e.ttl, expires_at = clock_timestamp() + e.ttl,
               once = case when e.holder is null then t.once end,
               took_over = t.holder is not null and e.holder is not null,
               service = case when e.holder is null then t.service
                              else fencegate.shorten(services[e.n], 200) end,
               label = case when e.holder is null then t.label else fencegate.shorten(labels[e.n], 250) end,
               granted_at = case when e.holder is null then t.granted_at else clock_timestamp() end
          from expected e where t.ctid = e.ctid
        returning e.n::int, e.seen, t.holder, t.service,
                  -- Most releases leave no history and have no waiter, and the two calls would cost a third.
                  e.holder is null and fencegate.is_brief(e.seen)
                  and ((e.seen).expires_at <= clock_timestamp()) is not true and not exists (
                      select from fencegate.waiter w where w.fence in (t.name, fencegate.slot_queue(t.name))
                  ) as is_done
    loop
        replaced := replaced || change.n;
        continue when change.is_done;
        if change.holder is null then
            perform fencegate.record_lease(change.seen, 'released'),
                    fencegate.wake_next((change.seen).name);
        elsif ended[change.n] <> '' then
            perform fencegate.record_lease(change.seen, 'expired', successor => coalesce(change.service, ''));
        end if;
    end loop;
    return replaced;
end;
$$;
