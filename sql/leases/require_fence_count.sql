-- Raises an error if one transaction could not enter so many fences. Each takes an entry of the server's lock
-- table, so a larger lock could never write.
--
-- Postgres sizes that table by the settings below, and has room for about half as many entries again. The
-- limit leaves some of those to other transactions. With the default settings, it is about 10,000.
create or replace function fencegate.require_fence_count(fences int) returns void
    language plpgsql stable
as $$
declare
    processes int := current_setting('max_connections')::int + current_setting('max_wal_senders')::int
        + current_setting('max_worker_processes')::int + current_setting('autovacuum_max_workers')::int
        + current_setting('max_prepared_transactions')::int;
    most bigint := floor(1.3 * processes * current_setting('max_locks_per_transaction')::int);
begin
    if fences > most then
        raise exception 'a lock must not have more than % fences on this server, but this one has %',
            most, fences
            using errcode = 'program_limit_exceeded',
                  detail = 'A write needs an entry of the lock table of Postgres for each fence.',
                  hint = 'Lock fewer fences at a time, or raise max_locks_per_transaction.';
    end if;
end;
$$;
