-- Counts a client among a fence's waiters for the next three seconds, or no longer. It is for a client that
-- waits for a running job. Such a client polls, and has a queue of its own, so that it holds up no other.
create or replace function fencegate.note_waiting_run(fence text, nonce uuid, waits boolean) returns void
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
begin
    perform fencegate.require_lease_privilege(), fencegate.require_fence_name(fence);
    perform fencegate.leave_queues(array[fence || '/runs'], nonce);
    if waits then
        insert into fencegate.waiter (fence, nonce, expires_at)
        values (fence || '/runs', fencegate.waiter_id(nonce), clock_timestamp() + interval '3 s')
            on conflict do nothing;
    end if;
end;
$$;
