-- Returns the tables that `fencegate protect --all-tables` considers. A partitioned table stands for its
-- partitions, even if it is in another schema. The tables of extensions are left out. New tables that inherit
-- from these are included, whatever their schema.
create or replace function fencegate.tables_in_schema(schema regnamespace) returns setof regclass
    language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off
as $$
begin
    return query
        select distinct coalesce(pg_partition_root(c.oid), c.oid::regclass) from pg_class c
         where c.relnamespace = schema and c.relkind in ('r', 'p')
           and not exists (select from pg_depend d
                            where (d.classid, d.objid, d.deptype) = (c.tableoid, c.oid, 'e'))
        union
        select child from fencegate.new_children() child, fencegate.ancestors(child) a, pg_class c
         where c.oid = a and c.relnamespace = schema;
end;
$$;
