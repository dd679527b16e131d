-- Notifies the first waiter of a fence at the commit, on the channel `fencegate`. That only ends its pause
-- early: a waiter that does not listen gets the fence with its next call. Without a waiter nothing is sent,
-- since transactions that notify commit one at a time.
create or replace function fencegate.wake_next(fence text) returns void
    language plpgsql volatile
as $$
declare
    queues text[] := array[fence, fencegate.slot_queue(fence)];
begin
    -- A third of the cost of the statement below, for a fence without waiters.
    perform from fencegate.waiter w where w.fence = any (queues collate "C");
    if found then
        perform pg_notify('fencegate', fencegate.wake_key(first.nonce))
           from (select w.nonce from fencegate.waiter w
                  where w.fence = any (queues collate "C") and w.expires_at > clock_timestamp()
                  order by w.since, w.nonce limit 1) first;
    end if;
end;
$$;
