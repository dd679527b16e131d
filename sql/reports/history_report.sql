-- Returns the lines of `fencegate history`: the newest leases of a fence and of its slots.
create or replace function fencegate.history_report(fence text, max_leases int default 20) returns setof text
    language plpgsql stable set search_path = pg_catalog, pg_temp
as $$
declare
    titles text[] := '{FENCE,TOKEN,SCHEDULED FOR,SINCE,FOR,OUTCOME,HELD BY,FORCED BY}';
    -- Numbers give the order only within one fence.
    has_slots constant boolean := exists (
        select from fencegate.history_of(history_report.fence) h where h.fence <> history_report.fence);
    cells text[];
begin
    cells := array(
        select array[h.fence, h.number::text, fencegate.format_time(h.scheduled_for),
                     fencegate.format_time(h.granted_at),
                     fencegate.format_duration(h.ended_at - h.granted_at),
                     case when h.job and h.outcome = 'released' then 'succeeded' else h.outcome end
                         || case when h.exit_code <> 0 then ', exit status ' || h.exit_code
                                 when h.taken_over_at is not null then ', taken over' else '' end,
                     h.label, h.forced_by || coalesce(': ' || h.force_reason, '')]
          from fencegate.history_of(history_report.fence) h
         order by case when has_slots then h.granted_at end desc, h.fence, h.number desc limit max_leases);
    select * into titles, cells from fencegate.drop_empty_column(titles, cells, 8);
    select * into titles, cells from fencegate.drop_empty_column(titles, cells, 3);
    if fence collate "C" = all (cells[:][1:1]) then
        return query select fencegate.format_table(titles[2:], cells[:][2:]);
    else
        return query select fencegate.format_table(titles, cells);
    end if;
end;
$$;
