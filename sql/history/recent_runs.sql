-- Returns a job's latest 30 times, each with the run that decides its outcome. For a job without scheduled
-- times, `due_at` is the start of the run.
create or replace function fencegate.recent_runs(job_name text, is_scheduled boolean)
    returns table (due_at timestamptz, began_at timestamptz, ended_at timestamptz, outcome text,
                   exit_code int, label text)
    language sql stable
as $$
    select distinct on (r.due_at) r.due_at, r.began_at, r.ended_at, r.outcome, r.exit_code, r.label
      from (select coalesce(h.scheduled_for, h.granted_at) as due_at, h.granted_at as began_at, h.ended_at,
                   h.outcome, h.exit_code, h.label, h.number
              from fencegate.history h
             where h.fence = job_name collate "C"
               -- A lease of `fencegate run` is marked as a job only by its release.
               and case when is_scheduled then h.scheduled_for is not null
                        else h.job or h.outcome <> 'released' end
               -- A time far in the future was a mistake, if the job has gone back to earlier ones.
               and (h.scheduled_for > h.granted_at + interval '24 h'
                    and h.scheduled_for > (select s.begun_for from fencegate.schedule s
                                            where s.fence = job_name collate "C")) is not true
            union all
            -- Other jobs can push a job that has stopped out of the history, but not out of these records.
            (select s.scheduled_for, s.succeeded_at, s.succeeded_at, 'released', null, null, 0
               from fencegate.scheduled_run s
              where s.fence = job_name collate "C" and s.succeeded_at is not null
              order by s.scheduled_for desc limit 30)) r
     order by r.due_at desc, r.outcome = 'released' desc, r.number desc
     limit 30;
$$;
