-- The process ids of the other sessions that have entered with a token, given the key of its lock.
create or replace function fencegate.registered_sessions(key bigint) returns setof int
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
begin
    perform pg_stat_clear_snapshot();
    return query
        select distinct s.pid from fencegate.fenced_session s
         where s.key = registered_sessions.key and s.pid <> pg_backend_pid() and fencegate.is_connected(s)
           -- See fencegate.unregister_session.
           and s.xmax = 0 and not fencegate.holds_lock(s.pid, fencegate.exit_lock());
end;
$$;
