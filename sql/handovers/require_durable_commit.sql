-- Makes the commit of this transaction wait for the disk and for synchronous standbys, though it changes nothing: its answer rests on
-- another transaction, and that one's wait may have been cut short.
create or replace function fencegate.require_durable_commit() returns void
    language plpgsql volatile
as $$
begin
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    if current_setting('client_min_messages') = 'error' then
        -- The client has to learn it if the commit does not wait for a synchronous standby to the end.
        perform set_config('client_min_messages', 'warning', true);
    end if;
    perform pg_logical_emit_message(true, 'fencegate', ''::text);
end;
$$;
