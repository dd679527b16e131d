-- Prepares this transaction to change the token of a fence.
create or replace function fencegate.prepare_handover() returns void
    language plpgsql volatile
as $$
declare
    -- An assignment starts no executor, as `perform` would.
    is_done boolean;
begin
    if current_setting('transaction_isolation') not like 'read %' then
        raise exception 'a fence may be acquired or released at read committed only'
            using errcode = 'invalid_transaction_state', detail = 'An older snapshot would hide what the last holder wrote.',
                  hint = 'Do it in a separate transaction, with begin isolation level read committed or set default_transaction_isolation';
    end if;
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    if current_setting('client_min_messages') = 'error' then
        -- The client has to learn it if the commit does not wait for a synchronous standby to the end.
        perform set_config('client_min_messages', 'warning', true);
    end if;
    -- Until this transaction commits, no other client gets the fence: the server disconnects a client that never does.
    is_done := fencegate.limit_idle_time('3s') is null;
end;
$$;
