-- The work of fencegate.take. Where the owner of the schema may not end a session that still writes, it raises 55P03.
create or replace function fencegate.take_as_owner(
    fence text, number bigint, over bigint, server_run text, generation uuid,
    service text, label text, nonce uuid, once interval, ttl interval default null
) returns text
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off set jit = off
as $$
declare
    run text := fencegate.server_run();
    seen fencegate.current_token;
    next fencegate.current_token;
    token text;
begin
    perform fencegate.require_lease_privilege();
    perform fencegate.require_nonce(nonce);
    -- The next ones have to be higher, and fit into a bigint.
    if number > 1::bigint << 62 then
        raise exception 'the number % is above 2^62', number
            using errcode = 'invalid_parameter_value', hint = 'Pass the number of the lock: an etcd create revision, a ZooKeeper czxid.';
    end if;
    perform fencegate.require_once(once), fencegate.require_ttl(coalesce(ttl, '30 s'));
    loop
        seen := fencegate.read_fence(fence);
        next := seen;
        -- The number that this request gives, also when it is repeated because its answer was lost.
        next.number := coalesce(greatest(number, over + 1), seen.number);
        token := fencegate.make_token(next.number, nonce, run);
        next.holder := fencegate.token_hash(token);
        if seen.number = next.number and seen.holder = next.holder then
            perform fencegate.require_durable_commit();
            if ttl is not null then
                -- The caller has renewed its lock, too.
                perform fencegate.renew(fence, token, ttl);
            end if;
            return token;
        end if;
        if server_run <> run or generation <> seen.generation or over <> seen.number then
            return null;
        elsif ttl is not null and fencegate.is_held_elsewhere(seen, service) then
            return null;
        elsif over is null and number <= seen.number then
            -- The answer null would have the program try again for ever.
            if number = seen.number and seen.holder is null then
                raise exception '% is the number of the fence "%", and not that of your lock', number, fence
                    using errcode = 'ZF007', hint = 'Pass the number that fencegate.fence_state returns as over => ' || number;
            end if;
            return null;
        elsif fencegate.is_reserved(seen, nonce) then
            raise exception '% is reserved until %', fence,
                date_trunc('second', fencegate.reserved_until(seen))
                using errcode = 'ZF007', detail = 'Its last holder acquired it with `once`.',
                      hint = 'Release your lock, and retry after that time. To cancel the reservation: '
                             'select fencegate.force_release(...)';
        end if;
        if number is null and over is null then
            next.number := seen.number + 1;
            token := fencegate.make_token(next.number, nonce, run);
            next.holder := fencegate.token_hash(token);
        end if;
        next.ttl := null;
        next.lock_ttl := ttl;
        next.once := once;
        next.service := fencegate.shorten(service, 200);
        -- Room for the name of a gateway's client and the number of its lock: later that client has to have the same label.
        next.label := fencegate.shorten(label, 250);
        -- If another request has changed the row since, compare again with the same arguments: perhaps it was this one, sent twice.
        if fencegate.replace_token(seen, next) then
            -- After a restart, the holder of an external lock replaces its own token. Its turn goes on.
            if (ttl is null and seen.server_run <> run and fencegate.is_granted_to(seen, nonce)
                and fencegate.is_held(seen)) is not true then
                perform fencegate.record_lease(seen, 'expired', successor => coalesce(next.service, ''));
            end if;
            return token;
        end if;
    end loop;
end;
$$;

-- Returns a token to the holder of an external lock. Examples are locks in etcd, ZooKeeper, Redis, ShedLock
-- and Kubernetes. Earlier holders of the fence cannot write any more.
--
-- The simple form is fencegate.take('billing'). Check that you still hold your lock after it, before the first write: the call may have
-- come late, when the lock had expired.
--
-- The exact form refuses such late calls by itself, and then returns null. Its arguments are the answer of fencegate.fence_state from
-- before the lock was acquired, or renewed:
--   number      the lock's own rising number: an etcd create revision, a ZooKeeper czxid. It has to be above the fence's.
--   over        the fence's number. It has to be the present one. For locks without a number, and for services that lost their count.
--   server_run, generation  have to be the present ones.
--
-- `once` reserves the fence, as in fencegate.acquire. While another client has reserved it, `take` raises an error: a null would have the
-- program try again at once.
--
-- With `ttl`, the ttl of the lock, the fence is one lock for clients of all services. `take` then returns
-- null while a lease of another service lives. Those clients in turn wait for this lease, until it has not
-- been extended by fencegate.renew for so long.
create or replace function fencegate.take(
    fence text, number bigint default null, over bigint default null, server_run text default null, generation uuid default null,
    service text default null, label text default null, nonce uuid default gen_random_uuid(),
    once interval default null, ttl interval default null
) returns text
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    writers text;
begin
    if pg_is_in_recovery() then
        perform fencegate.refuse_standby();
    end if;
    return fencegate.take_as_owner(fence, number, over, server_run, generation,
                                   service, label, nonce, once, ttl);
exception when lock_not_available then
    get stacked diagnostics writers = pg_exception_detail;
    if not fencegate.end_own_sessions(writers) then
        raise;
    end if;
    return fencegate.take_as_owner(fence, number, over, server_run, generation,
                                   service, label, nonce, once, ttl);
end;
$$;
