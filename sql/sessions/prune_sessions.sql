-- Deletes the rows of sessions that have disconnected or left. It waits for no other transaction, and does
-- nothing above read committed, where two such deletes would conflict.
create or replace function fencegate.prune_sessions() returns void
    language plpgsql volatile set enable_seqscan = on
as $$
begin
    if current_setting('transaction_isolation') like 'read %' then
        perform pg_stat_clear_snapshot();
        delete from fencegate.fenced_session where ctid = any (array(
            select s.ctid from fencegate.fenced_session s
             where s.xmax <> 0 or not fencegate.is_connected(s) for update skip locked));
    end if;
end;
$$;
