-- Deletes the successes of a job's earliest times. A success stays for 30 days after it was stored, up to
-- 100,000 for each job. The latest 1,000 times stay at any age.
--
-- The job's records then begin at the latest time that was deleted, so a time that is forgotten does not look
-- like one that never ran.
--
-- This reads all successes of the job, so only every 1,000th run calls it. The caller has locked the fence's
-- row.
create or replace function fencegate.prune_runs(fence text) returns void
    language plpgsql volatile set enable_seqscan = off set jit = off
as $$
declare
    earliest_recent timestamptz;
    newest_to_go timestamptz;
begin
    select coalesce(min(r.scheduled_for), 'infinity') into earliest_recent from fencegate.scheduled_run r
     where r.fence = prune_runs.fence collate "C" and r.succeeded_at > now() - interval '720 hours';
    select max(s.scheduled_for) into newest_to_go
      from (select r.scheduled_for, row_number() over (order by r.scheduled_for desc) as rank
              from fencegate.scheduled_run r
             where r.fence = prune_runs.fence collate "C" and r.succeeded_at is not null) s
     where s.rank > 100000 or s.rank > 1000 and s.scheduled_for < earliest_recent;
    if newest_to_go is not null then
        delete from fencegate.scheduled_run r
         where r.fence = prune_runs.fence collate "C" and r.scheduled_for <= newest_to_go
           and r.succeeded_at is not null;
        update fencegate.schedule s set done_for = greatest(s.done_for, newest_to_go)
         where s.fence = prune_runs.fence collate "C";
    end if;
end;
$$;
