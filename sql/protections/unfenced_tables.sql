-- Lists the tables that would accept stale writes from a command of `fencegate run` under this fence:
--
-- * new tables in a schema of `protect --all-tables`, and new children of tables in optional mode
-- * tables that have lost optional mode
-- * tables that have lost the mode enforce, if they belong to this fence, or are in such a schema
--
-- `run` passes those with `is_optional` to fencegate.make_optional. It does not restore another mode, because
-- that could stop other writers. It starts no command while a table with `is_required` is left. That is false
-- if the role `writer` may not write the table, or if the triggers only lack a part: they are outdated, or
-- would not see the truncate of a new partition.
--
-- `flags` are for the `fencegate protect` that fixes the table, and `schema_fence` is the fence that it
-- needs.
create or replace function fencegate.unfenced_tables(fence text, writer name)
    returns table (relation oid, name text, problem text, is_optional boolean, is_required boolean,
                   flags text[], schema_fence text)
    language sql stable security definer set search_path = pg_catalog, pg_temp set jit = off
as $$
    with lost as materialized (
        select c.oid as id, l.problem, l.remedy ^@ 'call ' as is_outdated, n.nspname, p.fence, p.fence_column,
               p.mode, p.operations
          from fencegate.lost_protections() l
         cross join parse_ident(l.protected_table) parts
          join pg_namespace n on n.nspname = parts[1]
          join pg_class c on c.relnamespace = n.oid and c.relname = parts[2]
         cross join lateral (
              select s.fence, s.fence_column, s.mode, s.operations from fencegate.protections() s
               where (s.schema_name, s.table_name) = (n.nspname, c.relname)
              union all
              -- A detached partition.
              select d.fence, d.fence_column, d.mode, d.operations from fencegate.present_protections() d
               where d.relation = c.oid
              limit 1) p
    ), new (id) as (
        select t::oid from fencegate.optional_schema s join pg_namespace n on n.nspname = s.name,
               fencegate.tables_in_schema(n.oid) t
         where not exists (select from fencegate.own_triggers(t))
        union
        select child::oid from fencegate.new_children() child
    ), gap (id, problem, is_partial, fence, fence_column, mode, operations) as (
        select l.id, l.problem, l.is_outdated, l.fence, l.fence_column, l.mode, l.operations from lost l
         where l.mode = 'optional'
            or l.mode = 'enforce' and not l.is_outdated
               and (l.nspname in (select s.name from fencegate.optional_schema s)
                    or case when l.fence_column is null then l.fence = unfenced_tables.fence collate "C"
                            else unfenced_tables.fence collate "C" ^@ rtrim(l.fence, '/') end)
        union all
        select new.id, 'it has no protection yet', false, null, null, 'optional', null from new
         where new.id not in (select l.id from lost l) and not fencegate.is_exempt(new.id)
        union all
        select p.relation, 'it has a new partition', true, null, null, p.mode, null
          from fencegate.present_protections() p join pg_class c on c.oid = p.relation
         where p.mode = 'optional' and c.relkind = 'p' and p.relation not in (select l.id from lost l)
           and exists (select from fencegate.partition_tree(p.relation) part
                        where not exists (select from fencegate.own_triggers(part.relid))))
    select g.id, format('%I.%I', n.nspname, c.relname), g.problem, g.mode = 'optional' and c.relkind <> 'v',
           not g.is_partial and fencegate.may_write(r.oid, g.id) is not false,
           fencegate.protect_flags(g.fence, g.fence_column, g.mode, g.operations), s.fence
      from gap g join pg_class c on c.oid = g.id join pg_namespace n on n.oid = c.relnamespace
      left join fencegate.protected_schema s on s.name = n.nspname
      left join pg_roles r on r.rolname = writer
     -- Children come first, so that the transaction of their parent need not wait for them.
     order by c.relkind = 'r' and c.relhassubclass, n.nspname, c.relname;
$$;
