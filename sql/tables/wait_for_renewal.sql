-- Waits until the holder has renewed its lease after a restart of the server, for up to 3 seconds, and returns whether it has. `fencegate run`
-- renews within about a second, and the programs that it runs know nothing of it.
create or replace function fencegate.wait_for_renewal(fence text, hash bytea) returns boolean
    language plpgsql volatile
as $$
declare
    give_up timestamptz := clock_timestamp() + interval '3 s';
    reason text;
begin
    loop
        reason := (select r.reason from fencegate.refusal(fence, hash) r);
        -- Above read committed, the snapshot would never show the renewal.
        exit when reason is distinct from 'not-renewed' or clock_timestamp() > give_up
               or current_setting('transaction_isolation') <> 'read committed';
        perform pg_sleep(0.02);
    end loop;
    return reason is null;
end;
$$;
