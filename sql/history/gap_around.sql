-- Returns the gap between the two successful runs of a job that lie around a moment, or null if it lacks one.
create or replace function fencegate.gap_around(fence text, moment timestamptz) returns interval
    language plpgsql stable
as $$
begin
    return coalesce(
        (select s.scheduled_for from fencegate.scheduled_run s
          where s.fence = gap_around.fence collate "C" and s.scheduled_for > moment order by 1 limit 1)
        - (select s.scheduled_for from fencegate.scheduled_run s
            where s.fence = gap_around.fence collate "C" and s.scheduled_for <= moment
            order by 1 desc limit 1),
        (select min(e.granted_at) filter (where e.granted_at > moment)
                - max(e.granted_at) filter (where e.granted_at <= moment)
           from fencegate.ended_lease e
          where e.fence = gap_around.fence collate "C" and e.outcome = 'released' and e.job is true
            and e.scheduled_for is null));
end;
$$;
