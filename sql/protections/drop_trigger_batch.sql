-- Drops some triggers of a table that has too many partitions or children for fencegate.unprotect. Returns
-- false, and drops none, once that function can do the rest. Call it in one transaction after the other.
--
-- Postgres locks each trigger that it drops, also each inherited one, and all sessions share the room for
-- locks. A batch takes up to half of that room, or else drops a single trigger. The partitions come first,
-- because the triggers that they inherit go on checking their rows.
create or replace function fencegate.drop_trigger_batch(target regclass) returns boolean
    language plpgsql volatile set search_path = pg_catalog, pg_temp set jit = off
as $$
declare
    max_locks constant int :=
        current_setting('max_locks_per_transaction')::int * current_setting('max_connections')::int / 2;
    tables regclass[];
    statements text[];
    statement text;
begin
    -- fencegate.unprotect rejects these before it has changed anything.
    if exists (select from fencegate.descendants(target) d join pg_class c on c.oid = d.relation
                where c.oid = target and c.relispartition or not pg_has_role(c.relowner, 'usage')) then
        return false;
    end if;
    with trigger as (
        select t.tgrelid::regclass as relation, t.tgname as name,
               row_number() over in_order as position, sum(cost.locks) over in_order as locks,
               sum(cost.locks) over () as all_locks
          from fencegate.descendants(target) d
         cross join lateral (
              -- One for the trigger and one for its table, also on each partition.
              select 2 * greatest(count(*), 1) from fencegate.partition_tree(d.relation)) cost (locks)
         cross join lateral (select * from fencegate.own_triggers(d.relation) offset 0) t
        window in_order as (order by d.level desc, t.tgrelid, t.tgname = 'fencegate_statement', t.tgname))
    select array_agg(distinct t.relation),
           array_agg(format('drop trigger if exists %I on %s', t.name, t.relation))
      into tables, statements
      from trigger t where t.all_locks > max_locks and (t.locks <= max_locks or t.position = 1);
    if statements is null then
        return false;
    end if;
    perform fencegate.lock_for_removal(tables);
    foreach statement in array statements loop
        execute statement;
    end loop;
    return true;
end;
$$;
