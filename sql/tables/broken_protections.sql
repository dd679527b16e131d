-- Lists protected tables that are not protected any more: a trigger was dropped, disabled or replaced, or another table has their name.
-- A table that was dropped or renamed is not listed until another one has its name.
-- A trigger has to have the arguments and events that fencegate.protect gave it: the role that replaced it may have chosen others.
create or replace function fencegate.broken_protections() returns table (protected_table text, problem text)
    language sql stable security definer set search_path = pg_catalog, pg_temp
begin atomic
    select format('%I.%I', p.schema_name, p.table_name),
           case when c.oid <> p.relation then 'another table has its name now'
                else 'a trigger was dropped, disabled or replaced' end
      from fencegate.protected_table p
      cross join lateral (
          select convert_to(case when p.fence is null then 'fence_column' else 'fence' end, 'UTF8') || '\x00'
                     || convert_to(coalesce(p.fence, p.fence_column), 'UTF8') || '\x00' || convert_to(p.mode, 'UTF8') || '\x00',
                 -- As in pg_trigger.tgtype.
                 4 * ('insert' = any (p.operations))::int + 8 * ('delete' = any (p.operations))::int
                     + 16 * ('update' = any (p.operations))::int
      ) as expected (arguments, events)
      join pg_namespace n on n.nspname = p.schema_name
      join pg_class c on c.relnamespace = n.oid and c.relname = p.table_name
     where not exists (select from pg_trigger t
                        where t.tgrelid = c.oid and t.tgname = 'fencegate_statement' and t.tgenabled = 'A'
                          and t.tgfoid = 'fencegate.check_statement()'::regprocedure and t.tgargs = expected.arguments
                          and t.tgtype = 2 + 32 + case when p.fence is null then 0 else expected.events end)
        or not exists (select from pg_trigger t
                        where t.tgrelid = c.oid and t.tgname = 'fencegate_row' and t.tgenabled in ('A', 'R')
                          and t.tgfoid = 'fencegate.check_row()'::regprocedure and t.tgargs = expected.arguments
                          and t.tgtype = 1 + expected.events)
        -- Each row of the table and of its partitions is checked, or each statement that names one of them.
        or exists (select from (select c.oid union select part.relid from pg_partition_tree(c.oid) part) part (id)
                    where not exists (select from pg_trigger t where t.tgrelid = part.id and t.tgname = 'fencegate_row' and t.tgenabled = 'A')
                      and not (
                          exists (select from pg_trigger t where t.tgrelid = part.id and t.tgname = 'fencegate_row' and t.tgenabled = 'R')
                          and (exists (select from pg_trigger t where t.tgrelid = part.id and t.tgname = 'fencegate_partition' and t.tgenabled <> 'D'
                                                                  and pg_get_triggerdef(t.oid) like '%has_new_partition%')
                                  and not exists (select from pg_trigger t where t.tgrelid = part.id and t.tgname = 'fencegate_statement')
                               or (select bool_and(expected.events = (
                                      select coalesce(bit_or(t.tgtype), 0) & expected.events from pg_trigger t
                                       where t.tgrelid = named.id and t.tgenabled = 'A' and t.tgargs = expected.arguments
                                         and t.tgfoid = case when p.fence is null then 'fencegate.check_rows()'::regprocedure
                                                             else 'fencegate.check_statement()'::regprocedure end))
                             from unnest(array[part.id, c.oid]) named (id)))
                          -- Statements may name a table above it.
                          and (not exists (select from pg_inherits i where i.inhrelid = part.id)
                               or exists (select from pg_trigger t
                                           where t.tgrelid = part.id and t.tgname = 'fencegate_partition' and t.tgenabled <> 'D'
                                             and (pg_partition_root(part.id) is not null or pg_get_triggerdef(t.oid) like '%has_parent%')))));
end;
