-- Stores the success of a scheduled run. `run` is the row of its fence. Returns false if the success is
-- stored already, after waiting for another transaction that is storing it.
--
-- It writes only the time's own row. So a transaction that has called it keeps no renewal waiting, and above
-- read committed no renewal makes it fail.
create or replace function fencegate.store_success(run fencegate.current_token) returns boolean
    language plpgsql volatile set enable_seqscan = off
as $$
begin
    insert into fencegate.scheduled_run as r (fence, scheduled_for, succeeded_at, holder)
    select s.fence, s.begun_for, clock_timestamp(), run.holder from fencegate.schedule s
     where s.fence = run.name
    on conflict (fence, scheduled_for) do update
        set succeeded_at = excluded.succeeded_at, holder = excluded.holder
      where r.succeeded_at is null;
    return found;
end;
$$;
