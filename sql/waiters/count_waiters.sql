-- Returns how many clients wait for a fence. Null on a standby, which cannot read an unlogged table.
create or replace function fencegate.count_waiters(fence text) returns int
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp
as $$
begin
    if pg_is_in_recovery() then
        return null;
    end if;
    return (select count(*) from fencegate.waiter w
             where w.fence in (count_waiters.fence collate "C", fencegate.slot_queue(count_waiters.fence),
                               -- See fencegate.note_waiting_run.
                               count_waiters.fence || '/runs')
               and w.expires_at > clock_timestamp());
end;
$$;
