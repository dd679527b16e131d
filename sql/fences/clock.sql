-- Like clock_timestamp(), and declared stable, for the view fencegate.fences.
create or replace function fencegate.clock() returns timestamptz
    language plpgsql stable parallel safe
as $$
begin
    return clock_timestamp();
end;
$$;
