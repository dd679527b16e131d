-- Returns whether a table without triggers is left unprotected on purpose, by its own name or that of a
-- parent.
create or replace function fencegate.is_exempt(relation regclass) returns boolean
    language plpgsql stable set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
as $$
begin
    return not exists (select from fencegate.own_triggers(relation)) and exists (
        select from fencegate.ancestors(relation) a
          join pg_class c on c.oid = a join pg_namespace n on n.oid = c.relnamespace
          join fencegate.exempt_table e on (e.schema_name, e.table_name) = (n.nspname, c.relname));
end;
$$;
