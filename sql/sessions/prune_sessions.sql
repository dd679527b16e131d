-- Deletes the rows of sessions that have disconnected or left, and this session's rows for tokens that were
-- replaced. It waits for no other transaction. It does nothing above read committed, where two such deletes
-- would conflict: those rows are left to the next handover.
create or replace function fencegate.prune_sessions() returns void
    language plpgsql volatile set enable_seqscan = on
as $$
begin
    if current_setting('transaction_isolation') like 'read %' then
        perform pg_stat_clear_snapshot();
        delete from fencegate.fenced_session where ctid = any (array(
            select s.ctid from fencegate.fenced_session s
             where s.xmax <> 0 or not fencegate.is_connected(s)
                or s.pid = pg_backend_pid() and not fencegate.is_current_lock(s.key)
               for update skip locked));
    end if;
end;
$$;
