-- Returns a job's latest 30 scheduled times, and their outcomes: succeeded, running, failed or missing.
-- Missing times are inferred from the median interval. src/fence/recent_times/ does the same for SQLite.
--
-- That needs three scheduled times, and is only an estimate for a monthly job or across a change of daylight
-- saving time. A weekday job misses its weekends. The next time is missing once it is an eighth of the
-- interval late.
create or replace function fencegate.recent_times(fence text)
    returns table (scheduled_for timestamptz, outcome text)
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp
    set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
as $$
begin
    return query
    with run as (
        select r.due_at, r.outcome, extract(epoch from fencegate.clock() - r.began_at) as age,
               extract(epoch from lead(r.due_at) over (order by r.due_at) - r.due_at) as gap
          from fencegate.recent_runs(fence, true) r
    ), usual as (
        select percentile_disc(0.5) within group (order by r.gap) as gap from run r having count(*) >= 3
    ), skipped as (
        -- Gaps are rounded, because days and months differ in length. After the latest time, the age of its
        -- run counts, because a job may always run for the day before.
        select r.due_at + make_interval(secs => step * u.gap) as due_at
          from run r, usual u, div(coalesce(r.gap - u.gap / 2, r.age - u.gap / 8), u.gap) steps,
               generate_series(greatest(steps - 29, 1), steps) step
    )
    select r.due_at,
           case r.outcome when 'released' then 'succeeded' when 'held' then 'running' else 'failed' end
      from run r
    union all
    select s.due_at, case state when 'done' then 'succeeded' else 'missing' end
      from (select * from skipped order by due_at desc limit 30) s, fencegate.run_state(fence, s.due_at) state
     where state <> 'unknown'
     order by 1 desc limit 30;
end;
$$;
