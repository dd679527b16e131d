-- Returns the error of `fencegate history --expect`, or no lines if a run has succeeded within the period.
create or replace function fencegate.overdue_report(fence text, period interval) returns setof text
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    age constant interval := clock_timestamp() - fencegate.last_success(fence);
    headline constant text := format('no run of %s has succeeded in the last %s: ', fence,
                                      fencegate.format_duration(period, precise_below => period + '1 s'));
begin
    if age is null then
        return next headline || 'the history has no success';
        return next 'It leaves out leases of less than a second, except those of jobs and `fencegate run`.';
    elsif age > period then
        return next headline || format('the last success was %s ago', fencegate.format_duration(age));
    end if;
end;
$$;
