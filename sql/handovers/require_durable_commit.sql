-- Makes the commit of this transaction wait for the disk and for synchronous standbys, though it changes nothing: its answer rests on
-- another transaction, and that one's wait may have been cut short.
--
-- A commit waits only if its transaction has an ID and has written to the WAL. `setval` causes both, and
-- logical decoding does not see it. The function runs with the owner's rights, so that its callers need no
-- privilege on the sequence.
create or replace function fencegate.require_durable_commit() returns void
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
declare
    -- An assignment costs less than `perform`.
    ignored bigint;
begin
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    if current_setting('client_min_messages') = 'error' then
        -- The client has to learn it if the commit does not wait for a synchronous standby to the end.
        perform set_config('client_min_messages', 'warning', true);
    end if;
    if current_setting('transaction_read_only') = 'on' then
        -- `setval` would fail. Every consumer of logical decoding can get this message.
        perform pg_logical_emit_message(true, 'fencegate', ''::text);
    else
        ignored := setval('fencegate.durable_commit', 1);
    end if;
end;
$$;
