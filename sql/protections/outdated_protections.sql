-- Lists the tables that have the triggers of an earlier version, with the arguments of their protection.
create or replace function fencegate.outdated_protections()
    returns table (relation regclass, fence text, fence_column name, mode text, operations text[])
    language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off
as $$
begin
    return query select * from fencegate.outdated_tables();
end;
$$;

-- The query of fencegate.outdated_protections. It has no `set` clause, so that Postgres inlines it, and reads
-- the triggers of only the wanted table.
create or replace function fencegate.outdated_tables()
    returns table (relation regclass, fence text, fence_column name, mode text, operations text[])
    language sql stable
as $$
    select p.* from fencegate.present_protections() p
     where not exists (select from fencegate.own_triggers(p.relation) t
                        where t.tgname like 'fencegate\_row\_%')
           and p.mode <> 'optional'
           -- `drop column ... cascade` of the fence column drops the row triggers, too.
           and (p.fence_column is null or fencegate.is_fence_column(p.relation, p.fence_column))
        -- Only the top level had a trigger for rows that move. fencegate.wanted_triggers is slow, so it
        -- comes last.
        or case when p.fence_column is not null and 'insert' <> all (p.operations) and exists (
                    select from pg_trigger t
                     where t.tgname ~ '^fencegate_row_update_[1-9]' and t.tgparentid = 0
                       and p.relation in (select a.relid from pg_partition_ancestors(t.tgrelid) a)
                       and not exists (select from fencegate.own_triggers(t.tgrelid) o
                                        where o.tgname like 'fencegate\_move%'))
           then exists (
               select from fencegate.wanted_triggers(p.relation, null, p.fence_column, p.mode, p.operations) w
                where w.name like 'fencegate\_move%') end
    union all
    -- In optional mode, a condition without this function does not see the fencegate.login_hashes.
    select p.relation, p.fence, p.fence_column, p.mode, statement.operations
      from fencegate.present_protections() p, fencegate.own_triggers(p.relation) t,
           lateral (select array(
               select e.name from (values ('insert', 4), ('update', 16), ('delete', 8)) e (name, bit)
                where t.tgtype & e.bit > 0)) statement (operations)
     where p.mode = 'optional' and t.tgname = 'fencegate_statement' and not exists (
         select from pg_depend d
          where d.classid = 'pg_trigger'::regclass and d.objid = t.oid
            and d.refobjid = 'fencegate.nothing_to_check_at()'::regprocedure offset 0);
$$;
