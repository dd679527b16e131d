-- Returns the statement that lets fencegate end the session of any job that stalls and keeps the next one waiting; null if it may do so already.
-- Without that right, each role ends its own sessions only.
create or replace function fencegate.missing_grant() returns text
    language sql stable set search_path = pg_catalog, pg_temp
begin atomic
    select format('grant pg_signal_backend to %I', r.rolname)
      from pg_namespace n join pg_roles r on r.oid = n.nspowner
     where n.nspname = 'fencegate' and not pg_has_role(r.oid, 'pg_signal_backend', 'usage');
end;
