-- Lists protected tables that are not protected any more: a trigger was dropped, disabled or replaced, or is
-- from an earlier version, or another has taken the name of the table or its fence column. A renamed table is
-- listed under its new name. A dropped one is not listed until another one has its name. A view with that
-- name is listed if it is writable, and reads no protected table.
--
-- It takes no lock on protected tables, because gateways call it every minute.
--
-- A trigger that was replaced is no longer enabled always, and only the table's owner can change that.
create or replace function fencegate.broken_protections() returns table (protected_table text, problem text)
    language sql stable security definer set search_path = pg_catalog, pg_temp set jit = off
begin atomic
    with outdated as (select o.relation from fencegate.outdated_protections() o),
         stored as (select * from fencegate.protections()),
         present as (select * from fencegate.present_protections()),
         -- The row triggers are dropped together with the fence column.
         without_column as (
             select p.relation, p.fence_column from present p
              where p.fence_column is not null and not fencegate.is_fence_column(p.relation, p.fence_column)
                and not exists (select from fencegate.own_triggers(p.relation) t
                                 where t.tgname like 'fencegate\_row\_%'))
    select o.relation::text,
           'its triggers are from an earlier version; as its owner, run: call fencegate.renew_protections()'
      from outdated o
    union all
    select w.relation::text,
           format('its fence column %I is gone, so add it again or protect the table by another column',
                  w.fence_column)
      from without_column w
    union all
    select p.relation::text,
           case when r.is_renamed
                then 'its fence column was renamed, and another has its name, so all writes are refused'
                else 'a trigger was dropped, disabled or replaced' end
      from present p
      join pg_class c on c.oid = p.relation join pg_namespace n on n.oid = c.relnamespace
     cross join lateral (
          select bool_or(fencegate.condition_column(p.relation, t.tgname) not in ('', p.fence_column))
                     filter (where p.fence_column is not null and t.tgqual is not null)
                     and fencegate.is_fence_column(p.relation, p.fence_column),
                 bool_or(t.tgenabled <> 'A')
            from fencegate.own_triggers(p.relation) t) r (is_renamed, is_disabled)
     -- The last part knows no detached partitions.
     where r.is_renamed or r.is_disabled and not exists (
               select from stored s where (s.schema_name, s.table_name) = (n.nspname, c.relname))
    union all
    select format('%I.%I', p.schema_name, p.table_name),
           -- A restore changes the OID, too.
           case when c.relkind = 'v' then 'a view has its name now, and no table under the view is protected'
                when c.oid <> p.relation then 'another table has its name now, or it has lost its triggers'
                else 'a trigger was dropped, disabled or replaced' end
      from stored p
      join pg_namespace n on n.nspname = p.schema_name
      join pg_class c on c.relnamespace = n.oid and c.relname = p.table_name
     cross join lateral (
          -- As in pg_trigger.tgargs and tgtype. The offset has them computed once, and not for each trigger.
          select fencegate.trigger_arguments(p.fence, p.fence_column, p.mode),
                 4 * ('insert' = any (p.operations))::int + 8 * ('delete' = any (p.operations))::int
                     + 16 * ('update' = any (p.operations))::int
          offset 0
      ) as expected (arguments, events)
     where c.oid not in (select o.relation from outdated o union all select w.relation from without_column w)
       and case when c.relkind <> 'v' then true
                when p.relation = 0 then pg_relation_is_updatable(c.oid, true) <> 0 end
       and (exists (
                select from fencegate.wanted_triggers(c.oid, p.fence, p.fence_column, p.mode, p.operations) w
                 where w.relation = c.oid and not exists (
                     select from fencegate.own_triggers(c.oid) t
                      where t.tgname = w.name and t.tgargs = expected.arguments
                        and (t.tgname <> 'fencegate_statement'
                             or t.tgtype = 2 + 32 + expected.events * (p.fence is not null
                                                                       and p.fence_column is null)::int)))
            or c.oid in (
                select part.id from pg_trigger t
                 cross join lateral (select t.tgrelid union select pg_partition_ancestors(t.tgrelid)) part (id)
                 where t.tgname like 'fencegate\_%' and t.tgenabled <> 'A'));
end;
