-- Returns a hash that changes when the gateway would describe a table or a function differently. It is much
-- cheaper than that description, which also lists the objects on which it depends: these are the arguments. A
-- table's own OID is the first of `relations`.
--
-- Names are resolved with the caller's search path, so this function must not set one.
create or replace function fencegate.definition_hash(relations oid[], types oid[], functions oid[])
    returns bigint
    language plpgsql stable set jit = off set enable_seqscan = off set plan_cache_mode = force_generic_plan
as $$
declare
    first_user_oid constant oid := 16384;
    user_types constant oid[] := array(select id from unnest(types) id where id >= first_user_oid);
    versions xid[];
    facts text[];
begin
    -- What also depends on roles, schemas and settings.
    facts := array[current_user, current_setting('lc_monetary'), current_schemas(false)::text,
                   current_setting('default_transaction_isolation'),
                   user_types::regtype[]::text, functions::regproc[]::text, relations[1]::regclass::text,
                   has_any_column_privilege(relations[1], 'select')::text,
                   row_security_active(relations[1])::text]
        || array(select concat(c.relnamespace::regnamespace, has_schema_privilege(c.relnamespace, 'usage'),
                               case when c.relkind = 'S' then has_sequence_privilege(c.oid, 'usage, update') end)
                   from pg_class c where c.oid = any (relations) and (c.oid = relations[1] or c.relkind = 'S'));
    versions := array(
        select xmin from pg_enum where enumtypid = any (user_types)
         union all select xmin from pg_cast where oid >= first_user_oid
         union all select xmin from pg_opclass where oid >= first_user_oid
         union all select xmin from pg_extension where oid >= first_user_oid
         union all select xmin from fencegate.protected_table where relation = any (relations)
         union all select p.xmin from pg_class c, lateral (
             select xmin from fencegate.protected_table
              where schema_name = (select nspname from pg_namespace where oid = c.relnamespace)
                and table_name = c.relname offset 0) p
             where c.oid = relations[1]
         -- Another function of the same name may overload a served one, or hide it.
         union all select other.xmin from pg_proc p, lateral (
             select xmin from pg_proc
              where proname = p.proname
                and pronamespace = any (p.pronamespace || array(select oid from pg_namespace
                                                                 where nspname = any (current_schemas(false))))
             offset 0) other
             where p.oid = any (functions));
    return hash_array_extended((facts || versions::text) collate "C",
                               fencegate.catalog_version(relations, user_types, functions));
end;
$$;
