-- The work of fencegate.acquire_many. `writers`: for fencegate.end_own_sessions.
create or replace function fencegate.acquire_many_as_owner(
    fences text[], ttl interval, label text, nonce uuid, waits boolean, over bigint,
    once interval default null, out tokens text[], out pause interval, out writers text
)
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
as $$
declare
    wanted text;
    request uuid;
    token text;
    names text[] := '{}';
    acquired text[] := '{}';
    token_of jsonb;
    ahead int := 0;
    seen fencegate.current_token;
begin
    perform fencegate.require_lease_privilege();
    if coalesce(array_ndims(fences), 0) <> 1 or array_position(fences, null) is not null then
        raise exception 'fences is not a list of names' using errcode = 'invalid_parameter_value';
    end if;
    if cardinality(fences) > 1 then
        perform fencegate.require_fence_count(count(distinct f collate "C")::int) from unnest(fences) f;
    end if;
    -- Also for a client that has to queue.
    perform fencegate.require_nonce(nonce), fencegate.require_ttl(ttl), fencegate.require_once(once);
    if once is not null then
        perform fencegate.wait_for_attempt(nonce);
    end if;
    begin
        -- In the same order for every client: requests for the same fences wait for each other's rows.
        for wanted in select distinct f collate "C" from unnest(fences) f order by 1 loop
            request := case cardinality(fences) when 1 then nonce
                            else fencegate.fence_nonce(nonce, wanted) end;
            ahead := fencegate.waiters_ahead(wanted, nonce);
            select * into seen from fencegate.current_token t where t.name = wanted;
            -- A client whose answer was lost has the fence already.
            token := case
                when ahead = 0
                     or seen.expires_at > clock_timestamp() and fencegate.is_granted_to(seen, request)
                then fencegate.acquire_as_owner(wanted, ttl, label, request, over, once) end;
            if token is null then
                exit when acquired = '{}';
                -- Gives the others back.
                raise exception using errcode = 'lock_not_available';
            end if;
            -- PL/pgSQL appends to an array in place, but would copy a jsonb each time.
            names := names || wanted;
            acquired := acquired || token;
        end loop;
    exception when lock_not_available then
        -- The last holder's transaction may still be open, too.
        get stacked diagnostics writers = pg_exception_detail;
        token := null;
    end;
    if token is not null then
        token_of := jsonb_object(names, acquired);
        tokens := array(select token_of ->> f from unnest(fences) with ordinality a(f, n) order by n);
    elsif waits then
        pause := fencegate.join_queue(wanted, nonce, ahead, seen.granted_at, number => seen.number);
        return;
    end if;
    perform fencegate.leave_queues(fences, nonce);
end;
$$;

-- Acquires all of the given fences or none. So two clients cannot wait for each other. Returns their
-- tokens in the same order. While another client holds or has reserved one of them, `tokens` is null: call
-- again after `pause`, with the same nonce.
--
-- Waiters get a fence in the order in which they came. A client has a place in the queue of the fence that it
-- could not get, until it fails to call again. Pass `waits => false` to ask only once, and with the last call
-- before giving up.
--
-- `over` is for a single fence. It and `once` are as in fencegate.acquire, but at its turn after a release, a
-- waiter may pass any number that the fence has had since it came. That saves it a second call.
create or replace function fencegate.acquire_many(
    fences text[], ttl interval default '30 s', label text default null, nonce uuid default gen_random_uuid(),
    waits boolean default true, over bigint default null, once interval default null,
    out tokens text[], out pause interval
)
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    writers text;
begin
    if pg_is_in_recovery() then
        perform fencegate.refuse_standby();
    end if;
    if cardinality(fences) = 1 and once is null then
        begin
            tokens := array[fencegate.acquire_free(fences[1], ttl, label, nonce, over, true)];
        exception when lock_not_available then
            -- The whole table was locked for five seconds.
            pause := case when waits then interval '50 ms' end;
            return;
        end;
        if tokens[1] is not null then
            return;
        end if;
    end if;
    loop
        select a.tokens, a.pause, a.writers into tokens, pause, writers
          from fencegate.acquire_many_as_owner(fences, ttl, label, nonce, waits, over, once) a;
        -- The next call finds the fence free.
        exit when fencegate.end_own_sessions(writers) is not true or waits;
    end loop;
end;
$$;
