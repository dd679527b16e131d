-- The sessions that write under a token, given the key of its advisory lock. A registered session counts as one
-- long transaction. The body is a string, because Citus rejects the dependencies of `begin atomic` as circular.
create or replace function fencegate.writers(key bigint, out pid int, out transaction text) returns setof record
    language sql volatile set search_path = pg_catalog, pg_temp
as $$
    with registered as (select r.pid from fencegate.registered_sessions(key) r (pid))
    select r.pid, 'session ' || r.pid from registered r
    union all
    select l.pid, l.virtualtransaction from pg_locks l
     where l.locktype = 'advisory' and l.mode = 'ShareLock' and l.granted and l.objsubid = 1
       and l.pid is distinct from pg_backend_pid() and not exists (select from registered r where r.pid = l.pid)
       and (l.classid::bigint << 32 | l.objid::bigint) = key
       and l.database = (select d.oid from pg_database d where d.datname = current_database());
$$;
