-- Returns whether a registered session may still exist. Call pg_stat_clear_snapshot() first: Postgres keeps
-- its list of sessions for the whole transaction, so the list may be older than the row.
--
-- Without pg_read_all_stats, the start of another role's session is hidden. A later session with the same
-- process id, role and database then counts as the registered one, which is the safe mistake.
create or replace function fencegate.is_connected(s fencegate.fenced_session) returns boolean
    language plpgsql stable
as $$
begin
    return s.server_start = pg_postmaster_start_time() and exists (
        select from pg_stat_get_activity(s.pid) a join pg_database d on d.oid = a.datid
         where a.usesysid = s.role and d.datname = current_database()
           and (a.backend_start = s.backend_start) is not false);
end;
$$;
