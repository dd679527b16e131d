-- Returns the state that fencegate.take compares. Call it before you acquire or renew the lock.
create or replace function fencegate.fence_state(fence text, out number bigint, out server_run text, out generation uuid)
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off set jit = off
as $$
declare
    seen fencegate.current_token;
begin
    -- A standby keeps its server run when it is promoted, so what it says now would still count then.
    if pg_is_in_recovery() then
        perform fencegate.refuse_standby();
    end if;
    seen := fencegate.read_fence(fence);
    number := seen.number;
    server_run := fencegate.server_run();
    generation := seen.generation;
end;
$$;
