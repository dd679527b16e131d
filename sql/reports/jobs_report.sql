-- Returns the section on jobs of `fencegate status`, for one fence or for all. Without jobs it has no lines.
create or replace function fencegate.jobs_report(fence text, max_jobs int) returns setof text
    language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off
as $$
declare
    cells constant text[] := array(
        select array[j.fence, j.state, coalesce(fencegate.format_time(j.last_success_at), 'none'),
                     (select '[' || string_agg(case t.outcome when 'succeeded' then '.' when 'failed' then 'X'
                                                              when 'running' then '>' else '?' end,
                                               '' order by t.scheduled_for) || ']'
                        from fencegate.recent_times(j.fence) t)]
          from fencegate.jobs(case when jobs_report.fence is null then array[''] end,
                              array[jobs_report.fence]) j
         limit max_jobs + 1::bigint);
begin
    if cardinality(cells) = 0 then
        return;
    end if;
    return query select fencegate.format_section('JOBS', t.titles, t.cells)
                   from fencegate.drop_empty_column('{JOB,STATE,LAST SUCCESS,TIMES}', cells[:max_jobs], 4) t;
    if exists (select from unnest(cells[:max_jobs][4:4]) strip where strip <> '') then
        -- Only the marks that appear, because scripts search the output for "failed".
        return query
            select format('(oldest time first: %s)', string_agg(m.meaning, ', ' order by m.place))
              from unnest('{. succeeded,X failed,> running,? missing}'::text[])
                   with ordinality m (meaning, place)
             where strpos(array_to_string(cells[:max_jobs][4:4], ''), left(m.meaning, 1)) > 0;
    end if;
    if array_length(cells, 1) > max_jobs then
        return next format('(the first %s)', max_jobs);
    end if;
    return next '';
end;
$$;
