-- The work of fencegate.acquire. Where the owner of the schema may not end a session that still writes, it raises 55P03.
create or replace function fencegate.acquire_as_owner(
    fence text, ttl interval, label text, nonce uuid,
    over bigint, once interval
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
    perform fencegate.require_nonce(nonce), fencegate.require_ttl(ttl), fencegate.require_once(once);
    loop
        seen := fencegate.read_fence(fence);
        if seen.ttl is not null and fencegate.is_granted_to(seen, nonce) then
            token := fencegate.repeat_grant(fence, nonce);
            if token is not null then
                return token;
            end if;
        end if;
        if fencegate.is_held(seen) then
            if seen.expires_at is null then
                raise exception '% is held by a lock in %: acquire it there, or release it by force', fence,
                    coalesce(seen.service, 'another service')
                    using errcode = 'ZF007', hint = 'If its holder is gone: select fencegate.force_release(...)';
            end if;
            return null;
        end if;
        if over <> seen.number or fencegate.is_reserved(seen, nonce) then
            return null;
        end if;
        next := seen;
        next.number := seen.number + 1;
        token := fencegate.make_token(next.number, nonce, run);
        next.holder := fencegate.token_hash(token);
        next.ttl := ttl;
        next.lock_ttl := null;
        next.once := once;
        next.service := 'postgres';
        next.label := fencegate.shorten(label, 200);
        -- If another request has changed the row since, look again: perhaps it was this one, sent twice.
        if fencegate.replace_token(seen, next) then
            perform fencegate.record_lease(seen, 'expired', successor => 'postgres');
            return token;
        end if;
    end loop;
end;
$$;

-- Acquires a fence: returns its token, or null while another client holds it. The lease lasts for `ttl` unless it is renewed.
-- Raises an error if the holder called fencegate.take without a ttl: nothing tells when its lock expires.
--
-- A request that is repeated with the same nonce, because its answer was lost, returns the same token, also
-- after a restart of the server.
--
-- With `once`, no other client can acquire the fence before that time is over, counted from now, even if the lease ends earlier: for a job that
-- several machines start, and one shall run. Only fencegate.force_release ends that.
--
-- With `over`, the fence has to have this number still: fencegate.fence_state tells it. So a request that arrives when its client has long
-- given up acquires nothing, once there was another lease.
create or replace function fencegate.acquire(
    fence text, ttl interval default '30 s', label text default null, nonce uuid default gen_random_uuid(),
    over bigint default null, once interval default null
) returns text
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    token text;
    writers text;
begin
    if pg_is_in_recovery() then
        perform fencegate.refuse_standby();
    end if;
    if once is null then
        token := fencegate.acquire_free(fence, ttl, label, nonce, over, false);
        if token is not null then
            return token;
        end if;
    end if;
    begin
        return fencegate.acquire_as_owner(fence, ttl, label, nonce, over, once);
    exception when lock_not_available then
        get stacked diagnostics writers = pg_exception_detail;
        if not fencegate.end_own_sessions(writers) then
            raise;
        end if;
        return fencegate.acquire_as_owner(fence, ttl, label, nonce, over, once);
    end;
end;
$$;
