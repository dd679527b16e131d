-- The work of fencegate.enter_session. The session takes each token's lock, and is registered in a table.
-- `discard all` and pg_advisory_unlock_all() drop the lock, but not the row.
--
-- The transaction that inserts the row has entered the fence. So a client that has the token's lock
-- exclusively sees the rows of all sessions that will ever enter with this token.
create or replace function fencegate.register_session(fence text, token text, backend_start timestamptz)
    returns void
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
declare
    -- Of every token, so that leave_session need not know which one was the fence's.
    keys bigint[] := array(
        select fencegate.token_lock(fencegate.token_hash(t)) from string_to_table(token, ' ') t);
begin
    perform fencegate.enter(fence, token);
    if current_setting('transaction_read_only') = 'off' then
        if fencegate.holds_lock(pg_backend_pid(), fencegate.exit_lock()) then
            delete from fencegate.fenced_session s where s.pid = pg_backend_pid();
            perform pg_advisory_unlock_shared(fencegate.exit_lock());
        end if;
        perform fencegate.prune_sessions();
        insert into fencegate.fenced_session
        select key, a.pid, a.usesysid, pg_postmaster_start_time(), register_session.backend_start
          from unnest(keys) key, pg_stat_get_activity(pg_backend_pid()) a;
    end if;
    perform pg_advisory_lock_shared(key) from unnest(keys) key;
end;
$$;
