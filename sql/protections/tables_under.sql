-- Returns the tables that a view reads, also through other views. Returns none for any other relation.
create or replace function fencegate.tables_under(view oid) returns setof regclass
    language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off rows 2
as $$
begin
    return query
        with recursive used (id) as (
            select view
            union
            select d.refobjid from used
              join pg_class c on c.oid = used.id and c.relkind = 'v'
              join pg_rewrite r on r.ev_class = c.oid
              join pg_depend d on d.classid = r.tableoid and d.objid = r.oid and d.refclassid = c.tableoid)
        select c.oid::regclass from pg_class c
         where c.oid = any (array(select id from used)) and c.oid <> view and c.relkind in ('r', 'p');
end;
$$;
