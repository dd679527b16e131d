-- Returns whether the open transaction of a session has written. The default is the caller's own.
--
-- A transaction gets its ID with its first write. It also gets one if it only locks a row, as fencegate.enter
-- does above read committed.
create or replace function fencegate.has_written(pid int default pg_backend_pid()) returns boolean
    language sql volatile
begin atomic
    select (t.has_id and (t.has_write_lock or not t.has_row_lock)) is true
      from (select bool_or(l.locktype = 'transactionid') as has_id,
                   bool_or(l.mode = 'RowShareLock') as has_row_lock,
                   bool_or(l.locktype in ('relation', 'object')
                           and l.mode not in ('AccessShareLock', 'RowShareLock')) as has_write_lock
              from pg_locks l
             where l.granted and l.pid = has_written.pid) t;
end;
