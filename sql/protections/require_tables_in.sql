-- Fails unless this session's role owns a table in the schema, or may create one there. Only such a role
-- decides which tables of the schema are protected. The role is found as in fencegate.remember_protection.
create or replace function fencegate.require_tables_in(schema name) returns void
    language plpgsql stable set search_path = pg_catalog, pg_temp
as $$
begin
    if not exists (
        select from pg_namespace n,
               unnest(array[session_user,
                            coalesce(nullif(current_setting('role'), 'none'), session_user)]) role
         where n.nspname = schema
           and (has_schema_privilege(role, n.oid, 'create') or exists (
                    select from pg_class c
                     where c.relnamespace = n.oid and pg_has_role(role, c.relowner, 'usage'))))
    then
        raise exception 'this role neither owns a table in the schema %, nor may create one',
            quote_ident(schema)
            using errcode = 'insufficient_privilege', hint = 'Connect as the owner of its tables.';
    end if;
end;
$$;
