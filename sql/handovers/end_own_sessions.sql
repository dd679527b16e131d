-- Ends the sessions that still write under a replaced lease, as far as the caller may: each role may end its own. `key` is that of the token's
-- advisory lock, from the error of fencegate.end_writers. Returns whether a session was ended, or turned out to be gone.
create or replace function fencegate.end_own_sessions(key text) returns boolean
    language plpgsql volatile strict set search_path = pg_catalog, pg_temp
as $$
declare
    writer int;
    ended boolean := false;
begin
    if key !~ '^-?[0-9]+$' then
        return false;
    end if;
    perform fencegate.forget_reused_pid(r.pid, fencegate.backend_start(r.pid))
       from fencegate.registered_sessions(key::bigint) r (pid);
    for writer in select w.pid from fencegate.writers(key::bigint) w loop
        ended := fencegate.terminate_session(writer) or ended;
    end loop;
    return ended or not found;
end;
$$;
