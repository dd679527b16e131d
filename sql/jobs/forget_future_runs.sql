-- Forgets the successes of a job for times in the future, which would supersede every run until then.
create or replace function fencegate.forget_future_runs(fence text) returns void
    language plpgsql volatile set enable_seqscan = off
as $$
declare
    times text;
begin
    with forgotten as (
        delete from fencegate.scheduled_run r
         where r.fence = forget_future_runs.fence collate "C" and fencegate.is_far_ahead(r.scheduled_for)
        returning r.scheduled_for, r.succeeded_at)
    select string_agg(fencegate.format_time(f.scheduled_for), ', ' order by f.scheduled_for) into times
      from forgotten f where f.succeeded_at is not null;
    if times is not null then
        raise warning '% had succeeded for these future times, which are due again: %', fence, times;
    end if;
    update fencegate.schedule s set done_for = null
     where s.fence = forget_future_runs.fence collate "C" and fencegate.is_far_ahead(s.done_for);
end;
$$;
