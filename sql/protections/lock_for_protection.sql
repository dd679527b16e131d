-- Takes all locks that fencegate.protect needs with these arguments, in one call of fencegate.lock_tables.
--
-- Creating a trigger blocks the writers of a table and of its partitions, and dropping one also blocks the
-- readers. If the target itself does not change, its lock only keeps its partitions and its protection as
-- they are.
create or replace function fencegate.lock_for_protection(
    target regclass, fence text, fence_column name, mode text, operations text[]
) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan
    set enable_seqscan = off set jit = off
as $$
begin
    perform fencegate.lock_tables(array_agg(l.id order by l.id <> target, l.id),
                                  array_agg(l.mode order by l.id <> target, l.id))
       from (with recursive family (id) as (
                 select target
                 union
                 select i.inhrelid::regclass from family f join pg_inherits i on i.inhparent = f.id
                  where case when (select c.relispartition from pg_class c where c.oid = i.inhrelid) then false
                             when mode <> 'optional' then true
                             else not fencegate.keeps_protection(
                                 i.inhrelid, (fencegate.protection_of(f.id)).arguments) end
             ), changed (id, drops) as (
                 select c.relation, bool_or(c.definition is null)
                   from family f, fencegate.trigger_changes(f.id, fence, fence_column, mode, operations) c
                  group by c.relation
             ), needed (id, drops) as (
                 select target, null::boolean
                 union all
                 select c.id, c.drops from changed c
                 union all
                 select p.relid, c.drops from changed c, fencegate.partition_tree(c.id) p)
             select n.id, case bool_or(n.drops) when true then 'access exclusive'
                                                when false then 'share row exclusive'
                                                else 'share update exclusive' end
               from needed n group by n.id) l (id, mode);
end;
$$;
