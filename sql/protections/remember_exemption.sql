-- Keeps `fencegate protect --all-tables` and `fencegate run` from protecting the table with this name, which
-- need not exist yet. It removes no protection. fencegate.protect ends the exemption.
create or replace function fencegate.remember_exemption(schema name, table_name name) returns void
    language sql volatile security definer set search_path = pg_catalog, pg_temp
begin atomic
    select fencegate.require_tables_in(schema);
    insert into fencegate.exempt_table values (schema, table_name) on conflict do nothing;
end;
