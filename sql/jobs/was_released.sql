-- Returns whether the history has the success of a job without a scheduled time, under the token with this
-- SHA-256. Unlike fencegate.latest_run, the history still has it after the job's next run.
create or replace function fencegate.was_released(fence text, hash bytea) returns boolean
    language sql volatile
    return exists (select from fencegate.ended_lease e
                    where e.fence = was_released.fence collate "C" and e.outcome = 'released'
                      and e.holder = hash and e.job and e.scheduled_for is null);
