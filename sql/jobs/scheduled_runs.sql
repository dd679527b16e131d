-- The scheduled times for which each job is known to have succeeded: see fencegate.prune_runs.
-- `succeeded_at` is null for the time at which the job's records begin.
create or replace view fencegate.scheduled_runs as
    select r.fence, r.scheduled_for, r.succeeded_at from fencegate.scheduled_run r
     where r.succeeded_at is not null
    union all
    select s.fence, s.done_for, null from fencegate.schedule s
     where s.done_for is not null
       and not exists (select from fencegate.scheduled_run r
                        where r.fence = s.fence and r.scheduled_for = s.done_for);
