-- Lists the tables that would accept stale writes from a command of `fencegate run` under this fence:
--
-- * new tables in a schema of `protect --all-tables`, and new children of tables in optional mode
-- * tables that have lost optional mode
-- * tables that have lost the mode enforce, if they belong to this fence, or are in such a schema
-- * tables of these two kinds that keep their mode, but have a new partition
--
-- `run` passes those with `is_optional` to fencegate.make_optional, and other partitioned tables to
-- fencegate.protect_new_partitions. It does not restore the mode enforce, because that could stop other
-- writers. It starts no command while a table with `is_required` is left. That is false if the role `writer`
-- may not write the table, or if the triggers only lack a part: they are outdated, or would not see the
-- truncate of a new partition.
--
-- `flags` are for the `fencegate protect` that fixes the table, and `schema_fence` is the fence that it
-- needs.
create or replace function fencegate.unfenced_tables(fence text, writer name)
    returns table (relation oid, name text, problem text, is_optional boolean, is_required boolean,
                   flags text[], schema_fence text)
    language sql stable security definer set search_path = pg_catalog, pg_temp set jit = off
    set enable_seqscan = off
as $$
    with stored as materialized (
        select c.oid as id, p.fence, p.fence_column, p.mode, p.operations, c.relkind, n.nspname
          from fencegate.protections() p
          join pg_namespace n on n.nspname = p.schema_name
          join pg_class c on c.relnamespace = n.oid and c.relname = p.table_name
    ), relevant as materialized (
        select p.* from (
            select * from stored
            union all
            -- A detached partition.
            select d.*, c.relkind, n.nspname
              from (select t.tgrelid from pg_trigger t where t.tgname = 'fencegate_statement'
                    except select s.id from stored s) other (id)
             cross join lateral (select * from fencegate.present_protections() d
                                  where d.relation = other.id offset 0) d
              join pg_class c on c.oid = d.relation join pg_namespace n on n.oid = c.relnamespace) p
         where p.mode = 'optional'
            or p.mode = 'enforce'
               and (p.nspname in (select s.name from fencegate.optional_schema s)
                    or case when p.fence_column is null then p.fence = unfenced_tables.fence collate "C"
                            else unfenced_tables.fence collate "C" ^@ rtrim(p.fence, '/') end)
    ), lost as materialized (
        select distinct on (p.id) p.*, b.problem,
               p.id in (select o.relation from fencegate.outdated_protections() o
                        union all select c.relation from fencegate.copied_protections() c) as is_outdated
          from fencegate.diagnose_protections(array(select r.id from relevant r)) b
          join relevant p on p.id = b.relation
         order by p.id, b.problem
    ), new (id) as (
        select t::oid from fencegate.optional_schema s join pg_namespace n on n.nspname = s.name,
               fencegate.tables_in_schema(n.oid) t
         where not exists (select from fencegate.own_triggers(t))
        union
        select child::oid from fencegate.new_children() child
    ), gap (id, problem, is_partial, fence, fence_column, mode, operations) as (
        select l.id, l.problem, l.is_outdated, l.fence, l.fence_column, l.mode, l.operations from lost l
         where l.mode = 'optional' or not l.is_outdated
        union all
        select new.id, 'it has no protection yet', false, null, null, 'optional', null from new
         where new.id not in (select s.id from stored s) and not fencegate.is_exempt(new.id)
        union all
        select p.id, 'it has a new partition', true, p.fence, p.fence_column, p.mode, p.operations
          from relevant p
         where p.relkind = 'p' and p.id not in (select l.id from lost l)
           and exists (select from fencegate.partition_tree(p.id) part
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
