-- Takes the locks for dropping triggers of these tables, and so the triggers that their partitions inherit.
create or replace function fencegate.lock_for_removal(tables regclass[]) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp set jit = off
as $$
begin
    perform fencegate.lock_tables(array_agg(part.id order by t.position, part.level),
                                  array_agg('access exclusive'::text))
       from unnest(tables) with ordinality t (id, position),
            lateral (select t.id, 0 union select * from fencegate.partition_tree(t.id)) part (id, level);
end;
$$;
