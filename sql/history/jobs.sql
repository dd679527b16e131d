-- Returns the state of each job: overdue, failed, running or succeeded, in this order.
--
-- fencegate does not know a job's schedule. A job is overdue if it has not begun a new run for an eighth
-- longer than its longest recent gap. Those are the gaps between its latest 30 times, and the gap at the same
-- point of the week before, because 30 times of a frequent job do not include a weekend. A job that has been
-- due for 30 days counts as retired, and is left out.
--
-- A job's name must begin with one of `prefixes` or be one of `names`, and must contain `search`. Only 10,000
-- jobs are examined, because an application may name a job after each order.
--
-- Without scheduled times, a run counts only if it has reported a success or an exit code, and the job is not
-- overdue while it runs. A weekday job is wrongly overdue on its first weekend.
create or replace function fencegate.jobs(
    prefixes text[] default '{""}', names text[] default '{}', search text default ''
) returns table (fence text, state text, last_success_at timestamptz, last_run_at timestamptz,
                 last_outcome text, exit_code int, label text, longest_gap interval)
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp
    set enable_seqscan = off set jit = off
as $$
declare
    moment constant timestamptz := fencegate.clock();
    tolerance constant float8 := 1.125;
begin
    return query
    with job as (
        select n.fence, bool_or(n.is_scheduled) as is_scheduled
          from (select s.fence, true as is_scheduled from fencegate.schedule s
                union all
                select distinct e.fence, false from fencegate.ended_lease e
                 where e.job and e.scheduled_for is null) n
         where (n.fence ^@ any (prefixes) or n.fence = any (names))
           and strpos(lower(n.fence), lower(search collate "C")) > 0
         group by n.fence order by 2 desc, 1 limit 10000
    ), latest_run as materialized (
        select j.*, r.*, moment - r.began_at as idle,
               case -- A semaphore uses its last slots only now and then.
                    when r.times < 3 or j.fence ~ '\.slot-[0-9]+$' then null
                    when moment - r.began_at <= r.recent_gap then r.recent_gap
                    else greatest(r.recent_gap, fencegate.gap_around(
                             j.fence, r.due_at - interval '168 h' + r.recent_gap / 2)) end as longest_gap
          from job j,
               -- A lease without a result may have been a worker's, whose fence was repaired with `run`.
               lateral (select g.*, max(g.gap) over () as recent_gap,
                               count(*) filter (where j.is_scheduled or g.outcome = 'released'
                                                   or g.exit_code is not null) over () as times,
                               max(g.ended_at) filter (where g.outcome = 'released') over () as succeeded_at
                          from (select *, due_at - lead(due_at) over (order by due_at desc) as gap
                                  from fencegate.recent_runs(j.fence, j.is_scheduled)) g
                         order by g.due_at desc limit 1) r
    )
    select r.fence, s.state, coalesce(r.succeeded_at, fencegate.last_success(r.fence)), r.began_at,
           r.outcome, r.exit_code, r.label, r.longest_gap
      from latest_run r,
           lateral (select case -- It may be a leader, which is meant to run for long.
                                when r.outcome = 'held' and not r.is_scheduled then 'running'
                                when r.idle > r.longest_gap * tolerance then 'overdue'
                                when r.outcome = 'held' then 'running'
                                when r.outcome = 'released' then 'succeeded'
                                else 'failed' end as state) s
     where r.outcome = 'held' or r.idle < coalesce(r.longest_gap, '0') + interval '30 days'
     order by array_position('{overdue,failed,running}', s.state), r.fence;
end;
$$;
