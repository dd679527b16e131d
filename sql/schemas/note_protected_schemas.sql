-- Copies the rows of fencegate.protected_schema into a comment, which `pg_dump --schema-only` keeps.
-- sql/install/restore_protections.sql reads it.
create or replace function fencegate.note_protected_schemas() returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    fences text := (select jsonb_object_agg(p.name, p.fence) from fencegate.protected_schema p);
begin
    if fences is distinct from col_description('fencegate.protected_schema'::regclass, 1) then
        execute format('comment on column fencegate.protected_schema.name is %L', fences);
    end if;
end;
$$;
