-- Stores the arguments of fencegate.protect, or deletes them where `mode` is null. Table owners call it through protect and unprotect, and
-- only for their own tables.
create or replace function fencegate.remember_protection(
    target regclass, fence text, fence_column name, mode text, operations text[]
) returns void
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
    set enable_seqscan = off set jit = off
as $$
declare
    relation pg_class;
    schema name;
    -- A login that assumes the owner's role with `set role` need not inherit that role's privileges.
    assumed_role name := coalesce(nullif(current_setting('role'), 'none'), session_user);
begin
    select c.* into relation from pg_class c where c.oid = target;
    select n.nspname into schema from pg_namespace n where n.oid = relation.relnamespace;
    if not pg_has_role(session_user, relation.relowner, 'usage')
       and not pg_has_role(assumed_role, relation.relowner, 'usage') then
        raise exception 'only the owner of % may protect it', target using errcode = 'insufficient_privilege';
    end if;
    -- A renamed table keeps its row if the target has taken its old name.
    if exists (select from fencegate.protected_table p, fencegate.own_triggers(p.relation)
                where (p.schema_name, p.table_name) = (schema, relation.relname) and p.relation <> target) then
        perform fencegate.follow_tables();
    end if;
    -- Also under the name that it had before. After a restore another table may have its number. A view with
    -- that name keeps its row for as long as the table is protected.
    delete from fencegate.protected_table p
     where (p.schema_name, p.table_name) = (schema, relation.relname)
        or p.relation = target and not exists (
               select from pg_class c join pg_namespace n on n.oid = c.relnamespace
                where (n.nspname, c.relname) = (p.schema_name, p.table_name)
                  and (c.relkind in ('r', 'p') or c.relkind = 'v' and remember_protection.mode is not null));
    if mode is not null then
        delete from fencegate.exempt_table e where (e.schema_name, e.table_name) = (schema, relation.relname);
        insert into fencegate.protected_table (schema_name, table_name, relation, fence, fence_column, mode, operations)
        values (schema, relation.relname, target, fencegate.stored_fence(fence, fence_column), fence_column,
                mode, operations);
        -- The row of such a view follows the table's new arguments.
        update fencegate.protected_table p
           set (fence, fence_column, mode, operations) = (t.fence, t.fence_column, t.mode, t.operations)
          from fencegate.protected_table t, pg_class c join pg_namespace n on n.oid = c.relnamespace
         where (t.schema_name, t.table_name) = (schema, relation.relname) and p.relation = target
           and (n.nspname, c.relname) = (p.schema_name, p.table_name) and c.relkind = 'v';
    end if;
end;
$$;
