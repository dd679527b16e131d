-- Decides which of these tables fencegate.broken_protections lists, and reads nothing about other tables.
-- Each `offset 0` makes Postgres look one table up, where it would otherwise read a whole catalog.
--
-- `problem` is for people. Code branches on `cause`, which is `outdated`, `column-dropped`, `column-renamed`,
-- `trigger-changed`, `replaced-by-table` or `replaced-by-view`.
--
-- A trigger that was replaced is no longer enabled always, and only the table's owner can change that.
create or replace function fencegate.examine_protections(tables oid[])
    returns table (relation oid, protected_table text, cause text, problem text)
    language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off set enable_seqscan = off
    set plan_cache_mode = force_generic_plan
as $$
begin
    return query
    with examined as (
             select c.oid, c.relkind, n.nspname, c.relname
               from pg_class c join pg_namespace n on n.oid = c.relnamespace where c.oid = any (tables)),
         outdated as (
             select o.relation from examined c,
                    lateral (select o.relation from fencegate.outdated_tables() o
                              where o.relation = c.oid offset 0) o),
         stored as (
             select c.oid, c.relkind, p.* from examined c,
                    lateral (select * from fencegate.protections() p
                              where (p.schema_name, p.table_name) = (c.nspname, c.relname) offset 0) p),
         present as (
             select p.* from examined c,
                    lateral (select p.relation, p.fence_column from fencegate.present_protections() p
                              where p.relation = c.oid offset 0) p),
         -- The row triggers are dropped together with the fence column.
         without_column as (
             select p.relation, p.fence_column from present p
              where p.fence_column is not null and not fencegate.is_fence_column(p.relation, p.fence_column)
                and not exists (select from fencegate.own_triggers(p.relation) t
                                 where t.tgname like 'fencegate\_row\_%'))
    select o.relation::oid, o.relation::text, 'outdated', 'its triggers are from an earlier version'
      from outdated o
    union all
    select w.relation::oid, w.relation::text, 'column-dropped',
           format('its fence column %I is gone, so add it again or protect the table by another column',
                  w.fence_column)
      from without_column w
    union all
    select p.relation::oid, p.relation::text,
           case when r.is_renamed then 'column-renamed' else 'trigger-changed' end,
           case when r.is_renamed
                then 'its fence column was renamed, and another has its name, so all writes are refused'
                else 'a trigger was dropped, disabled or replaced' end
      from present p
     cross join lateral (
          select bool_or(fencegate.condition_column(p.relation, t.tgname) not in ('', p.fence_column))
                     filter (where p.fence_column is not null and t.tgqual is not null)
                     and fencegate.is_fence_column(p.relation, p.fence_column),
                 bool_or(t.tgenabled <> 'A')
            from fencegate.own_triggers(p.relation) t) r (is_renamed, is_disabled)
     -- The last part knows no detached partitions.
     where r.is_renamed or r.is_disabled and p.relation not in (select s.oid from stored s)
    union all
    select p.oid, format('%I.%I', p.schema_name, p.table_name),
           case when p.relkind = 'v' then 'replaced-by-view'
                when p.oid <> p.relation then 'replaced-by-table' else 'trigger-changed' end,
           -- A restore changes the OID, too.
           case when p.relkind = 'v' then 'a view has its name now, and no table under the view is protected'
                when p.oid <> p.relation then 'another table has its name now, or it has lost its triggers'
                else 'a trigger was dropped, disabled or replaced' end
      from stored p
     cross join lateral (
          -- As in pg_trigger.tgargs and tgtype. The offset has them computed once, and not for each trigger.
          select fencegate.trigger_arguments(p.fence, p.fence_column, p.mode),
                 4 * ('insert' = any (p.operations))::int + 8 * ('delete' = any (p.operations))::int
                     + 16 * ('update' = any (p.operations))::int
          offset 0
      ) as expected (arguments, events)
     where p.oid not in (select o.relation from outdated o union all select w.relation from without_column w)
       and case when p.relkind <> 'v' then true
                when p.relation = 0 then pg_relation_is_updatable(p.oid, true) <> 0 end
       and (exists (
                select from fencegate.wanted_triggers(p.oid, p.fence, p.fence_column, p.mode, p.operations) w
                 where w.relation = p.oid and not exists (
                     select from fencegate.own_triggers(p.oid) t
                      where t.tgname = w.name and t.tgargs = expected.arguments
                        and (t.tgname <> 'fencegate_statement'
                             or t.tgtype = 2 + 32 + expected.events * (p.fence_column is null)::int)))
            or exists (
                select from unnest(p.oid || case when p.relkind = 'p' then array(
                                select part.relid::oid from fencegate.partition_tree(p.oid) part) end) id,
                       lateral (select from pg_trigger t
                                 where t.tgrelid = id and t.tgname like 'fencegate\_%' and t.tgenabled <> 'A'
                                offset 0) t));
end;
$$;
