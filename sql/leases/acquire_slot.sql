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
    own int;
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

    -- Released slots come first, since the holder of an expired one may only be slow. The others are in
    -- random order, so that a writer that cannot be disconnected does not block every call.
    select min(s.n) filter (where s.is_own), min(s.n) filter (where s.is_free), max(s.granted_at),
           array_agg(s.n order by case when s.holder is not null then random() end nulls first, s.n)
               filter (where s.is_free)
      into own, lowest, held_since, free
      from (select n, c.holder, c.granted_at,
                   fencegate.is_held(c.t)
                       and fencegate.is_granted_to(c.t, fencegate.fence_nonce(nonce, c.name)) as is_own,
                   (fencegate.is_held(c.t) or fencegate.is_reserved(c.t, null)) is not true as is_free
              from generate_series(1, slots) n
              left join lateral (select t, t.name, t.holder, t.granted_at from fencegate.current_token t
                                  where t.name = (prefix || n) collate "C" offset 0) c on true) s;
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
