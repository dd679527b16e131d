-- Removes the protection of the definitions in a schema.
create or replace function fencegate.unprotect_schema(target regnamespace) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
begin
    delete from fencegate.protected_schema p using pg_namespace n where n.oid = target and p.name = n.nspname;
    perform fencegate.note_protected_schemas();
    if not exists (select from fencegate.protected_schema) then
        drop event trigger if exists fencegate_ddl_command_start;
        drop event trigger if exists fencegate_ddl_command_end;
        drop event trigger if exists fencegate_sql_drop;
    end if;
end;
$$;
