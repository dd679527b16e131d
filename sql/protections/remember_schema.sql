-- Stores a schema of `fencegate protect --all-tables`, so that `fencegate run` protects its later tables, too.
create or replace function fencegate.remember_schema(schema name) returns void
    language sql volatile security definer set search_path = pg_catalog, pg_temp
begin atomic
    select fencegate.require_tables_in(schema);
    insert into fencegate.optional_schema values (schema) on conflict do nothing;
end;
