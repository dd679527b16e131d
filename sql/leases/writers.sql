-- The sessions whose transactions write under a token, given the key of its advisory lock.
create or replace function fencegate.writers(key bigint, out pid int, out transaction text) returns setof record
    language sql stable
begin atomic
    select l.pid, l.virtualtransaction from pg_locks l
     where l.locktype = 'advisory' and l.mode = 'ShareLock' and l.granted and l.objsubid = 1
       and l.pid is distinct from pg_backend_pid()
       and (l.classid::bigint << 32 | l.objid::bigint) = key
       and l.database = (select d.oid from pg_database d where d.datname = current_database());
end;
