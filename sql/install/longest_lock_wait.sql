-- Returns how long an upgrade may wait for its locks in one attempt. Other transactions queue behind it for
-- so long. Postgres looks for a deadlock once in each wait, after deadlock_timeout, and ends the transaction
-- that looks. Within twice that time, the upgrade looks or gives up before a job that has queued behind it.
create or replace function fencegate.longest_lock_wait() returns interval
    language sql stable
    return 1.9 * least(current_setting('deadlock_timeout')::interval, '1 s');
