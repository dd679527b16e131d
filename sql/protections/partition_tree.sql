-- Like pg_partition_tree, which locks every partition. This function takes no lock, so that a check of the
-- protections neither waits for a migration nor delays one.
create or replace function fencegate.partition_tree(target regclass)
    returns table (relid regclass, level int)
    language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off
as $$
begin
    if not exists (select from pg_class c where c.oid = target and (c.relkind = 'p' or c.relispartition)) then
        return;
    end if;
    return query
        with recursive tree (id, depth) as (
            select target::oid, 0
            union all
            select i.inhrelid, tree.depth + 1 from tree join pg_inherits i on i.inhparent = tree.id)
        select tree.id::regclass, tree.depth from tree
         -- An old snapshot still shows the partitions that have been detached since.
         where target in (select a.relid from pg_partition_ancestors(tree.id) a);
end;
$$;
