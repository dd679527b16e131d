-- Returns whether this transaction writes under the fence. If so, it has called fencegate.enter, and no newer
-- holder can write until it ends. False after an `enter` with autocommit, whose transaction is over.
create or replace function fencegate.is_guarded(fence text) returns boolean
    language sql volatile security definer set search_path = pg_catalog, pg_temp
    return exists (
        select from fencegate.current_token t
          join pg_locks l on (l.classid::bigint << 32 | l.objid::bigint) = fencegate.token_lock(t.holder)
         where t.name = fence collate "C" and l.locktype = 'advisory' and l.objsubid = 1 and l.mode = 'ShareLock' and l.granted
           and l.pid = pg_backend_pid() and l.database = (select d.oid from pg_database d where d.datname = current_database())
    );
