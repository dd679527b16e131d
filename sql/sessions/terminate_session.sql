-- Terminates a session, if the caller's role or its login may do so. Returns whether it has.
--
-- A session belongs to the role that has logged in. After `set role`, the caller may not signal the sessions
-- of its own login, so this function switches back to the login for a moment.
create or replace function fencegate.terminate_session(pid int) returns boolean
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    assumed_role text := current_setting('role');
    is_terminated boolean;
begin
    return pg_terminate_backend(pid);
exception when insufficient_privilege then
    begin
        set local role none;
        is_terminated := pg_terminate_backend(pid);
        perform set_config('role', assumed_role, true);
        return is_terminated;
    exception when insufficient_privilege then
        return false;
    end;
end;
$$;
