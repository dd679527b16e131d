-- The work of fencegate.acquire_slot. `writers`: for fencegate.end_own_sessions.
create or replace function fencegate.acquire_slot_as_owner(
    name text, slots int, ttl interval, label text, nonce uuid, waits boolean,
    out fence text, out token text, out pause interval, out writers text
)
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
as $$
declare
    prefix text := name || '.slot-';
    queue text := fencegate.slot_queue(prefix);
    request uuid := fencegate.waiter_id(nonce);
    run text := fencegate.server_run();
    now timestamptz;
    own int;
    in_use int[];
    reserved int[];
    expired int[];
    free int[];
    lowest int;
    held_since timestamptz;
    ahead int;
    slot int;
begin
    perform fencegate.require_lease_privilege();
    if (slots between 1 and 1000) is not true then
        raise exception 'slots must be from 1 to 1000, not %', coalesce(slots::text, 'null')
            using errcode = 'invalid_parameter_value';
    end if;
    perform fencegate.require_fence_name(name), fencegate.require_fence_name(prefix || slots),
            fencegate.require_ttl(ttl), fencegate.require_nonce(nonce);
    -- A request that is sent twice must not get two slots.
    perform pg_advisory_xact_lock(hashtextextended(queue || nonce, 7411));
    now := clock_timestamp();

    select min(s.n) filter (where s.is_own), max(s.granted_at), array_agg(s.n) filter (where s.has_holder),
           array_agg(s.n) filter (where s.is_reserved),
           array_agg(s.n) filter (where s.has_holder and not s.is_held and s.is_reserved is not true)
      into own, held_since, in_use, reserved, expired
      from (select substr(t.name, length(prefix) + 1)::int as n, t.granted_at,
                   t.holder is not null as has_holder,
                   -- The first condition is enough for nearly all slots, and costs far less.
                   t.server_run = run and t.expires_at > now or fencegate.is_held(t) as is_held,
                   t.once is not null and fencegate.is_reserved(t, null) as is_reserved,
                   -- Not `=`: after a null, Postgres would still compute the hashes.
                   t.slot_request is not distinct from request and fencegate.is_held(t)
                       and fencegate.is_granted_to(t, fencegate.fence_nonce(nonce, t.name)) as is_own
              from fencegate.current_token t where fencegate.is_slot(t.name, prefix) offset 0) s
     where s.n <= slots;
    -- Released slots come first, since the holder of an expired one may only be slow. The others are in
    -- random order, so that a writer that cannot be disconnected does not block every call.
    free := array(select generate_series(1, slots) except select unnest(in_use || reserved) order by 1)
            || array(select n from unnest(expired) n order by random());
    lowest := (select min(n) from unnest(free) n);
    ahead := fencegate.waiters_ahead(queue, nonce, lowest);

    -- One free slot is left for each waiter ahead.
    foreach slot in array case when own is null then coalesce(free[ahead + 1:], '{}') else array[own] end loop
        begin
            token := fencegate.acquire_as_owner(prefix || slot, ttl, label,
                                                fencegate.fence_nonce(nonce, prefix || slot), null, null);
            if token is null then
                -- Unlocks the slot's row: two clients that each kept one could wait for each other.
                raise exception using errcode = 'ZF007';
            end if;
            fence := prefix || slot;
            update fencegate.current_token t set slot_request = request where t.name = fence collate "C";
            exit;
        exception
            when sqlstate 'ZF007' then
                -- Another client was faster.
                null;
            when lock_not_available then
                get stacked diagnostics writers = pg_exception_detail;
                exit;
        end;
    end loop;

    if token is null and waits then
        pause := fencegate.join_queue(queue, nonce, ahead, held_since, slots);
        return;
    end if;
    perform fencegate.leave_queues(array[queue], nonce);
    -- Two releases in a row have woken the same waiter.
    if token is not null and cardinality(free) > 1 then
        perform fencegate.wake_next(fence);
    end if;
end;
$$;

-- Acquires one of the fences `NAME.slot-1` to `NAME.slot-N`, so that at most N clients work at once. Returns
-- that fence and its token. While all are held, both are null: call again after `pause`, with the same nonce.
--
-- All slots of a name have one queue, and the first waiter gets whichever slot is free first. `waits` is as
-- in fencegate.acquire_many.
create or replace function fencegate.acquire_slot(
    name text, slots int, ttl interval default '30 s', label text default null,
    nonce uuid default gen_random_uuid(), waits boolean default true,
    out fence text, out token text, out pause interval
)
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    writers text;
begin
    if pg_is_in_recovery() then
        perform fencegate.refuse_standby();
    end if;
    loop
        select a.fence, a.token, a.pause, a.writers into fence, token, pause, writers
          from fencegate.acquire_slot_as_owner(name, slots, ttl, label, nonce, waits) a;
        -- The next call finds the slot free.
        exit when fencegate.end_own_sessions(writers) is not true or waits;
    end loop;
end;
$$;
