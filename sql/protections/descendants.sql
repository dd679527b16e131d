-- Returns a table, its partitions and the tables that inherit from it, with their distance from it. It takes
-- no lock.
create or replace function fencegate.descendants(target regclass) returns table (relation regclass, level int)
    language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off rows 10
as $$
begin
    return query
        with recursive tree (id, depth) as (
            select target::oid, 0
            union
            select i.inhrelid, tree.depth + 1 from tree join pg_inherits i on i.inhparent = tree.id)
        select tree.id::regclass, max(tree.depth) from tree group by tree.id order by 2, 1;
end;
$$;
