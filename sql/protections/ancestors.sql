-- Returns a table, and all tables that it inherits from or is a partition of.
create or replace function fencegate.ancestors(relation regclass) returns setof regclass
    language sql stable set search_path = pg_catalog, pg_temp rows 2
begin atomic
    with recursive tree (id) as (
        select relation::oid union select i.inhparent from pg_inherits i join tree on i.inhrelid = tree.id)
    select tree.id::regclass from tree;
end;
