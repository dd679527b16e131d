-- Returns whether a session, or its transaction, holds an advisory lock.
create or replace function fencegate.holds_lock(pid int, key bigint) returns boolean
    language plpgsql volatile
as $$
begin
    return exists (
        select from pg_locks l
         where l.pid = holds_lock.pid and l.locktype = 'advisory' and l.objsubid = 1
           and (l.classid::bigint << 32 | l.objid::bigint) = key);
end;
$$;
