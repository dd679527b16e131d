-- Returns whether the token with this SHA-256 hash may write under the fence. It must be the fence's current
-- token, and must have been granted or renewed since the server started. If so, that stays true until the
-- transaction ends: a client that replaces the token waits for this transaction, or terminates its session.
--
-- The order of the steps matters:
-- 1. Take the token's advisory lock in shared mode. A handover needs that lock exclusively.
-- 2. Read the fence's row in a later statement. At read committed, that statement has a new snapshot, so it
--    sees a handover that committed while this transaction waited for the lock.
--
-- At repeatable read and serializable, the snapshot may be older than the lock, so the function also locks
-- the row. That fails with 40001 if the token was replaced after the snapshot. A renewal does not make it
-- fail: see the index current_token_holder. A read-only transaction cannot lock rows, and skips this check.
--
-- If the token is admitted, the function also makes the commit synchronous, so that a crash cannot lose it.
create or replace function fencegate.admits(fence text, hash bytea) returns boolean
    -- Otherwise a plan that was cached while the table was tiny would scan all rows, until the next analyze.
    language plpgsql volatile set enable_seqscan = off
as $$
begin
    -- One combined condition is faster, because PL/pgSQL prepares each expression again in every transaction.
    -- `is not null` only serves to take the lock here: it is true unless `hash` is null.
    if pg_advisory_xact_lock_shared(fencegate.token_lock(hash)) is not null
       and current_setting('transaction_isolation') not like 'read %'
       and current_setting('transaction_read_only') = 'off' then
        -- Matching on the hash keeps a stale token from locking the row, which would block the next holder.
        perform from fencegate.current_token t
          where t.holder = hash and t.name = fence collate "POSIX" for key share;
        if not found then
            perform fencegate.require_recent_snapshot(fence);
        end if;
    end if;
    perform case when current_setting('synchronous_commit') not in ('on', 'remote_apply')
                 then set_config('synchronous_commit', 'on', true) end
       from fencegate.current_token t
      where t.holder = hash and t.name = fence collate "POSIX" and t.server_run = fencegate.server_run();
    return found;
end;
$$;
