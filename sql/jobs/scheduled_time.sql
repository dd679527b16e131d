-- Reads a scheduled time. Unlike a cast, it gives the same result whatever the session's time zone and date
-- style are, so it refuses what depends on them. A date stands for its midnight in UTC.
--
-- src/fence/scheduled_time.rs reads the same forms, and one table tests both.
create or replace function fencegate.scheduled_time(written text) returns timestamptz
    language plpgsql stable parallel safe set search_path = pg_catalog, pg_temp
as $$
declare
    time_text text := btrim(coalesce(written, ''), E' \t\r\n');
    seconds text[] := regexp_match(time_text, '^@?([0-9]+)(?:\.([0-9]+))?$');
    part text[] := regexp_match(time_text, '(?xi) ^ ([12][0-9]{3}) [-/] ([0-9]{1,2}) (?: [-/] ([0-9]{1,2})
        (?: [T_\ ] ([01]?[0-9]|2[0-3]) (?: :([0-5][0-9]) (?: :([0-5][0-9]) (?: [.,]([0-9]+) )? )? )?
            \ ? (Z | UTC | GMT | ([+-])([01][0-9]) (?: :?([0-5][0-9]) )? )? )? )? $');
    microseconds interval := rpad(coalesce(seconds[2], part[7], ''), 6, '0')::int * interval '1 us';
    cause text;
begin
    if time_text ~ '^20[23][0-9]((0[1-9]|1[0-2])([0-3][0-9]([01][0-9]|2[0-3])?)?)?$' then
        cause := 'it may be a date or a number of seconds (for seconds, put an @ before it)';
    elsif length(seconds[1]) > 11 then
        cause := 'it is too large for seconds since 1970: it may be milliseconds, or a time without dashes';
    elsif seconds is not null then
        return to_timestamp(seconds[1]::bigint) + microseconds;
    elsif part[4] is not null and part[8] is null then
        cause := 'it has no time zone, so machines could read it as different times';
    elsif part is not null then
        begin
            return timezone('UTC', make_date(part[1]::int, part[2]::int, coalesce(part[3], '1')::int)
                + make_time(coalesce(part[4], '0')::int, coalesce(part[5], '0')::int,
                            coalesce(part[6], '0')::int) + microseconds
                - make_interval(hours => coalesce(part[9] || part[10], '0')::int,
                                mins => coalesce(part[9] || part[11], '0')::int));
        exception when datetime_field_overflow then
            cause := 'there is no such day';
        end;
    elsif time_text ~ '^[0-9]{1,2}[-/.][0-9]{1,2}[-/.][0-9]' then
        cause := 'the order of day and month is ambiguous';
    elsif lower(time_text) in ('now', 'today', 'yesterday', 'tomorrow') then
        cause := 'each machine and each retry would read its own clock, and could get a different time';
    elsif time_text = '' then
        cause := 'it is empty';
    else
        cause := 'its format is not recognized';
    end if;
    raise exception '% is not a scheduled time: %', to_json(fencegate.shorten(time_text, 60)), cause
        using errcode = 'invalid_datetime_format',
              hint = 'Write 2026-12-26, 2026-12-26T03:00Z, 2026-12-26 03:00+01:00, or seconds since 1970.';
end;
$$;
