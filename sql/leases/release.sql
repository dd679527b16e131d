-- The work of fencegate.release. Where the owner of the schema may not end a session that still writes, it raises 55P03.
create or replace function fencegate.release_as_owner(fence text, token text, end_writers boolean, unused boolean) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
as $$
declare
    seen fencegate.current_token;
    next fencegate.current_token;
begin
    perform fencegate.require_token(fence, token);
    if not end_writers then
        perform fencegate.wait_for_writers(fence, token);
    end if;
    loop
        select * into seen from fencegate.current_token t where t.name = fence collate "C" and t.holder = fencegate.token_hash(token);
        if not found then
            perform fencegate.require_durable_commit();
            return false;
        end if;
        next := seen;
        next.holder := null;
        next.ttl := null;
        next.once := case when not unused then seen.once end;
        if fencegate.replace_token(seen, next) then
            return true;
        end if;
    end loop;
end;
$$;

-- Releases a fence: after the commit nothing is written under the token any more, not even by a delayed duplicate of an old request.
-- Returns false if the lease was over already.
--
-- A fence that was acquired with `once` stays reserved, unless it was `unused`: then the job has not begun, and another client may run it.
--
-- A transaction that still writes under the token is disconnected after half a second. With `end_writers => false` it stays, and the call
-- fails with object_in_use: the client has forgotten to commit.
create or replace function fencegate.release(fence text, token text, end_writers boolean default true, unused boolean default false) returns boolean
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    writers text;
begin
    return fencegate.release_as_owner(fence, token, end_writers, unused);
exception when lock_not_available then
    get stacked diagnostics writers = pg_exception_detail;
    if not fencegate.end_own_sessions(writers) then
        raise;
    end if;
    return fencegate.release_as_owner(fence, token, end_writers, unused);
end;
$$;
