-- Returns the first row of fencegate.table_refusals: the latest write that any protected table has refused.
create or replace function fencegate.latest_table_refusal()
    returns table (at timestamptz, protected_table text, fence text, reason text)
    language plpgsql stable set search_path = pg_catalog, pg_temp
as $$
begin
    return query select r.at, r.protected_table, r.fence, r.reason from fencegate.table_refusals(1) r;
end;
$$;
