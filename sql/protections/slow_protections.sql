-- Lists the tables for which fencegate.has_slow_triggers, with the arguments of their protection. A table is
-- left out if new triggers would change more than its speed: it has lost its protection, or one of its
-- partitions has a protection of its own.
create or replace function fencegate.slow_protections()
    returns table (relation regclass, fence text, fence_column name, mode text, operations text[])
    language sql stable set search_path = pg_catalog, pg_temp set jit = off
as $$
    with slow as materialized (
        select * from fencegate.present_protections() p where fencegate.has_slow_triggers(p.relation, p.mode))
    -- The triggers alone do not tell whether deletes are free: see fencegate.wanted_triggers.
    select p.relation, p.fence, p.fence_column, p.mode, coalesce(stored.operations, p.operations)
      from slow p, fencegate.protection_of(p.relation) stored
     where p.relation::text not in (select b.protected_table from fencegate.broken_protections() b)
       and not exists (
           select from fencegate.partition_tree(p.relation) part, fencegate.protection_of(part.relid) own
            where part.level > 0 and (own.arguments <> stored.arguments or own.operations is not null));
$$;
