-- Returns the latest scheduled time for which a run of the job has succeeded, or null.
create or replace function fencegate.done_for(fence text) returns timestamptz
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off
as $$
declare
    records_begin timestamptz;
begin
    select s.done_for into records_begin from fencegate.schedule s where s.fence = done_for.fence collate "C";
    -- With `max` or a join, a plan that expects few successes would read all of them.
    return greatest(
        (select r.scheduled_for from fencegate.scheduled_run r
          where r.fence = done_for.fence collate "C" and r.succeeded_at is not null
          order by r.scheduled_for desc limit 1),
        (select records_begin
          where not exists (select from fencegate.scheduled_run r
                             where r.fence = done_for.fence collate "C" and r.scheduled_for = records_begin)));
end;
$$;
