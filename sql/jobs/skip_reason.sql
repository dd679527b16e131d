-- Says why a job did not get its fence: `done`, `superseded`, `running` or `failed`, and a sentence for the log.
-- Pass the time and `backfill` of fencegate.acquire_once_for, and neither after an acquisition with `once`.
--
-- `running` does not say that the holder runs this time. The sentence does, and so does `scheduled_for` in
-- the view fencegate.fences.
create or replace function fencegate.skip_reason(
    fence text, scheduled_for timestamptz default null, backfill boolean default false,
    out reason text, out detail text
)
    language plpgsql stable set search_path = pg_catalog, pg_temp
as $$
declare
    form constant text := 'YYYY-MM-DD HH24:MI:SS "UTC"';
    time_text constant text := to_char(timezone('UTC', scheduled_for), form);
    run_state constant text := fencegate.run_state(fence, scheduled_for, backfill);
    done_for constant timestamptz := fencegate.done_for(fence);
    state record;
    period_end text;
begin
    if run_state = 'done' then
        reason := 'done';
        detail := format('%s is done already: the run for %s has succeeded', fence, time_text);
        return;
    elsif run_state <> 'due' then
        reason := 'superseded';
        detail := format('%s was not run for %s: ', fence, time_text)
            || case run_state
               when 'unknown' then 'whether an earlier run for that time succeeded is not known, because the '
                                   'records of the job begin later'
               else format('the run for the later time %s has succeeded',
                           to_char(timezone('UTC', done_for), form)) end
            || case when fencegate.is_far_ahead(done_for) and not fencegate.is_far_ahead(scheduled_for)
                    then '. If a time in the future was a mistake, force a release'
                    when scheduled_for between '1970-01-01Z' and '1973-03-01Z'
                    then '. Digits are seconds since 1970: write a date as 2026-12-26'
                    when run_state = 'unknown' then '. To run it, reopen that time'
                    else '. To catch up, use backfill' end;
        return;
    end if;
    select f.number, f.held, f.label, f.reserved_until, f.scheduled_for into state
      from fencegate.fences f where f.name = fence collate "C";
    period_end := to_char(timezone('UTC', state.reserved_until), form);
    if state.held or (state.reserved_until > fencegate.clock()) is not true then
        -- Also if the holder has left since the acquisition.
        reason := 'running';
        detail := case when scheduled_for is null or state.held and state.scheduled_for = scheduled_for
                       then format('%s is running elsewhere', fence)
                       else format('%s was not run for %s, which is still due. ', fence, time_text) || case
                           when state.held is not true then 'Its fence was not free'
                           when state.scheduled_for is null then 'Another client holds its fence'
                           else format('The run for %s holds its fence',
                                       to_char(timezone('UTC', state.scheduled_for), form)) end end
            || coalesce(': ' || case when state.held then nullif(state.label, '') end, '');
    elsif scheduled_for is not null then
        -- That run says nothing about this time.
        reason := 'running';
        detail := format('%s is reserved by `once` until %s', fence, period_end);
    elsif exists (select from fencegate.history h
                   where h.fence = skip_reason.fence collate "C" and h.number = state.number
                     and h.outcome <> 'released') then
        reason := 'failed';
        detail := format('the last run of %s failed, and `once` does not repeat it before %s', fence,
                         period_end);
    else
        reason := 'done';
        detail := format('%s is done already: its period lasts until %s', fence, period_end);
    end if;
end;
$$;
