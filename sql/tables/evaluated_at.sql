-- Returns the start of the statement in which Postgres has evaluated fencegate.admitted_values: see
-- fencegate.row_condition. Its names are qualified for the same reason as in fencegate.is_first_row.
create or replace function fencegate.evaluated_at() returns timestamptz
    language plpgsql immutable
as $$
begin
    return pg_catalog.statement_timestamp();
end;
$$;
