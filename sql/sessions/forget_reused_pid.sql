-- Deletes the rows of earlier sessions with the process id of one that began at `backend_start`. The caller
-- sees that time for its own role, even where the owner of the schema does not.
create or replace function fencegate.forget_reused_pid(pid int, backend_start timestamptz) returns void
    language sql volatile security definer set search_path = pg_catalog, pg_temp
begin atomic
    delete from fencegate.fenced_session where ctid = any (array(
        select s.ctid from fencegate.fenced_session s
         where s.pid = forget_reused_pid.pid and s.backend_start < forget_reused_pid.backend_start
           and pg_has_role(session_user, s.role, 'usage')
           for update skip locked));
end;
