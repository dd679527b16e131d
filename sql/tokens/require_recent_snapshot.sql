-- Raises 40001 if the fence has changed hands since this transaction's snapshot. A token that the snapshot
-- does not show may then be the current one, and its holder has to repeat the transaction, not to give up.
create or replace function fencegate.require_recent_snapshot(fence text) returns void
    language plpgsql volatile set lock_timeout = '100ms'
as $$
begin
    perform from fencegate.current_token t where t.name = fence collate "C" for key share;
    if not found and fencegate.is_fence_name(fence) then
        -- Fails if the fence is newer than the snapshot.
        insert into fencegate.current_token (name) values (fence) on conflict do nothing;
    end if;
    -- Gives the row up again.
    raise exception using errcode = 'ZF001';
exception
    when sqlstate 'ZF001' then
        null;
    when lock_not_available then
        raise exception 'fence "%" is changing hands', fence
            using errcode = 'serialization_failure', hint = 'Repeat the transaction.';
end;
$$;
