-- Describes the protection of one table, even if the table has lost its triggers. `arguments` are those of
-- pg_trigger.tgargs. All results are null for a table without protection, and `operations` also for a
-- partition.
create or replace function fencegate.protection_of(
    target regclass, out arguments bytea, out operations text[], out is_optional boolean
)
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp set jit = off
    set plan_cache_mode = force_generic_plan set enable_seqscan = off
as $$
begin
    -- The inner query is slow to start, and most partitions have no row.
    if exists (select from fencegate.protected_table p
                where (p.schema_name, p.table_name) = (
                    select n.nspname, c.relname from pg_class c join pg_namespace n on n.oid = c.relnamespace
                     where c.oid = target)
               union all
               select from fencegate.protected_table p where p.relation = target) then
        select fencegate.trigger_arguments(p.fence, p.fence_column, p.mode), p.operations
          into arguments, operations
          from pg_class c join pg_namespace n on n.oid = c.relnamespace
         cross join lateral (select * from fencegate.protections() p
                              where (p.schema_name, p.table_name) = (n.nspname, c.relname) offset 0) p
         where c.oid = target;
    end if;
    arguments := coalesce((select t.tgargs from fencegate.own_triggers(target) t limit 1), arguments);
    is_optional := arguments = fencegate.trigger_arguments(null, null, 'optional');
end;
$$;
