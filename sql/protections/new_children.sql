-- Lists the tables without triggers that inherit from a table in optional mode. Unlike a partition, such a
-- table gets no trigger from its parent, although a write to the parent reaches its rows.
create or replace function fencegate.new_children() returns setof regclass
    language sql stable set search_path = pg_catalog, pg_temp set jit = off rows 2
as $$
    select distinct c.oid::regclass
      from pg_inherits i join pg_class c on c.oid = i.inhrelid, fencegate.own_triggers(i.inhparent) t
     where c.relkind = 'r' and not c.relispartition and c.relpersistence <> 't'
       and t.tgargs = (select fencegate.trigger_arguments(null, null, 'optional'))
       and not exists (select from fencegate.own_triggers(c.oid));
$$;
