-- Lists the tables without triggers that inherit from a table in optional mode. Unlike a partition, such a
-- table gets no trigger from its parent, although a write to the parent reaches its rows.
create or replace function fencegate.new_children() returns setof regclass
    language sql stable set search_path = pg_catalog, pg_temp set jit = off rows 2
as $$
    select distinct i.inhrelid::regclass
      from (select * from pg_inherits i
             where (select c.relkind = 'r' and not c.relispartition and c.relpersistence <> 't'
                      from pg_class c where c.oid = i.inhrelid) offset 0) i
     where not exists (select from fencegate.own_triggers(i.inhrelid) offset 0)
       and exists (select from fencegate.own_triggers(i.inhparent) t
                    where t.tgargs = fencegate.trigger_arguments(null, null, 'optional') offset 0);
$$;
