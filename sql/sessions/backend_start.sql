-- Returns when a session began, or null if Postgres hides that from the caller.
--
-- A session belongs to the role that has logged in. After `set role`, Postgres hides even the caller's own
-- session, so this function switches back to the login for a moment.
create or replace function fencegate.backend_start(pid int) returns timestamptz
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    assumed_role text := current_setting('role');
    started timestamptz := (select a.backend_start from pg_stat_get_activity(backend_start.pid) a);
begin
    if started is not null or assumed_role = 'none' then
        return started;
    end if;
    begin
        set local role none;
        started := (select a.backend_start from pg_stat_get_activity(backend_start.pid) a);
        perform set_config('role', assumed_role, true);
    exception when insufficient_privilege then
        -- The caller is a `security definer` function, which cannot switch roles.
        null;
    end;
    return started;
end;
$$;
