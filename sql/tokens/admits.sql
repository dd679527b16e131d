-- Returns whether the token with this SHA-256 may write under the fence. If so, that stays true until the
-- transaction ends: a client that replaces the token waits for this transaction, or disconnects it.
--
-- The order matters. First the token's advisory lock, shared. Then, in a later statement with a new snapshot,
-- the row: it shows the changes that were committed while this transaction waited for the lock.
--
-- Above read committed the snapshot may be older than the lock. There the row lock fails with 40001 if the
-- token was replaced since, and not after a renewal: see the index current_token_holder. Transactions that
-- only read cannot lock the row.
create or replace function fencegate.admits(fence text, hash bytea) returns boolean
    -- A plan from the time when the table had one page would read all rows, until the next analyze.
    language plpgsql volatile set enable_seqscan = off
as $$
begin
    -- Few expressions, because each transaction prepares them anew. The lock is null only if `hash` is.
    if pg_advisory_xact_lock_shared(fencegate.token_lock(hash)) is not null
       and current_setting('transaction_isolation') not like 'read %'
       and current_setting('transaction_read_only') = 'off' then
        -- A stale token locks no row, which would keep the next holder waiting.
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
