-- Returns the records of fencegate.record_table_refusal, newest first, each with its sequence. An unused
-- sequence has the value 1.
create or replace function fencegate.refusal_records()
    returns table (place int, sequence regclass, record bigint)
    -- A sequence has no index. If the caller disables scans, their penalty would make Postgres compile this.
    language plpgsql stable set jit = off
as $$
begin
    return query
    select 1, tableoid::regclass, last_value from fencegate.table_refusal
    union all select 2, tableoid, last_value from fencegate.table_refusal_2
    union all select 3, tableoid, last_value from fencegate.table_refusal_3
    union all select 4, tableoid, last_value from fencegate.table_refusal_4
    union all select 5, tableoid, last_value from fencegate.table_refusal_5
    union all select 6, tableoid, last_value from fencegate.table_refusal_6
    union all select 7, tableoid, last_value from fencegate.table_refusal_7
    union all select 8, tableoid, last_value from fencegate.table_refusal_8;
end;
$$;
