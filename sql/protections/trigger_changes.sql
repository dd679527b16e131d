-- Returns what fencegate.create_triggers has to do, in order: the triggers to drop, whose `definition` is
-- null, and then those to create or replace. It takes no lock.
--
-- If a partitioned table has this very protection already, and has not lost it, the partitions that have
-- their triggers are left alone. Otherwise all triggers are replaced.
create or replace function fencegate.trigger_changes(
    target regclass, fence text, fence_column name, mode text, operations text[]
) returns table (relation regclass, name name, definition text)
    language plpgsql stable set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan
    set enable_seqscan = off set jit = off
as $$
declare
    expected constant bytea := fencegate.trigger_arguments(fence, fence_column, mode);
    is_intact boolean := false;
begin
    if exists (select from pg_class c where c.oid = target and c.relkind = 'p') then
        is_intact := exists (
            select from fencegate.protection_of(target) p
             where p.arguments = expected
               and p.operations @> trigger_changes.operations and p.operations <@ trigger_changes.operations)
            and not fencegate.has_slow_triggers(target, mode)
            and not exists (select from fencegate.diagnose_protections(array[target::oid]));
    end if;
    return query
        with wanted as (
            select w.relation::oid as id, w.name, w.definition, w.ordinality
              from fencegate.wanted_triggers(target, fence, fence_column, mode, operations) with ordinality w
        ), present as (
            select part.id::oid, t.tgname as name, t.tgargs
              from (select target union select p.relid from fencegate.partition_tree(target) p) part (id)
             cross join lateral (select * from fencegate.own_triggers(part.id) offset 0) t
        ), compared as (
            select w.*, coalesce(w.id, p.id) as part, coalesce(w.name, p.name) as trigger,
                   bool_and(w.id is not null and p.tgargs is not distinct from expected)
                       over (partition by coalesce(w.id, p.id)) as is_complete
              from wanted w full join present p on (p.id, p.name) = (w.id, w.name)
        ), kept as materialized (
            select c.part from (select distinct part from compared where is_intact and is_complete offset 0) c
             -- A table that was protected before it became a partition has other conditions.
             where c.part = target or (fencegate.protection_of(c.part)).operations is null)
        select c.part::regclass, c.trigger, c.definition from compared c
         where c.part not in (select k.part from kept k)
         order by c.ordinality nulls first;
end;
$$;
