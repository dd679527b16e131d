-- Returns `write` if an open transaction under the token with this SHA-256 has written, `read` if they have
-- only read, and null if there is none.
--
-- A transaction gets its ID with its first write. It also gets one if it only locks a row, as fencegate.enter
-- does above read committed.
create or replace function fencegate.open_access(hash bytea) returns text
    language sql volatile
begin atomic
    select case bool_or(t.has_id and (t.has_write_lock or not t.has_row_lock))
           when true then 'write' when false then 'read' end
      from (select bool_or(l.locktype = 'transactionid') as has_id,
                   bool_or(l.mode = 'RowShareLock') as has_row_lock,
                   bool_or(l.locktype in ('relation', 'object')
                           and l.mode not in ('AccessShareLock', 'RowShareLock')) as has_write_lock
              from pg_locks l
             where l.granted and l.pid in (select w.pid from fencegate.writers(fencegate.token_lock(hash)) w)
             group by l.pid) t;
end;
