-- Returns the rows of fencegate.protected_table as they apply now: under the present name of each table, and
-- without dropped tables.
--
-- Neither a name nor an OID identifies a table. A rename changes the name, and a restore changes the OID. So
-- a row applies to the table that has its name, and also to the one that has its OID, unless that can be a
-- coincidence. `relation` is 0 if the table has nothing but the name of the protected one.
--
-- A row also stays while a view has its name. Its `relation` is then a protected table under the view, or 0.
--
-- It has no `set` clause, so that Postgres inlines it, and reads the triggers of only the wanted table.
create or replace function fencegate.protections()
    returns table (schema_name name, table_name name, relation oid, fence text, fence_column name, mode text,
                   operations text[])
    language sql stable
begin atomic
    with table_or_view as not materialized (
        select c.oid as id, n.nspname, c.relname, c.relkind = 'v' as is_view, c.relispartition
          from pg_class c join pg_namespace n on n.oid = c.relnamespace
         where c.relkind in ('r', 'p', 'v')
    ), user_table as not materialized (
        select * from table_or_view where not is_view
    ), by_name as not materialized (
        select u.*, p.* from fencegate.protected_table p
          join table_or_view u on (u.nspname, u.relname) = (p.schema_name, p.table_name)
    ), by_oid as (
        select u.*, p.* from fencegate.protected_table p
          join user_table u on u.id = p.relation and (u.nspname, u.relname) <> (p.schema_name, p.table_name))
    select distinct on (p.nspname, p.relname) p.nspname, p.relname,
           case when p.is_view then coalesce((
                    select u.id::oid from fencegate.tables_under(p.id) u (id), fencegate.own_triggers(u.id)
                     order by u.id = p.relation desc, u.id limit 1), 0)
                when t.has_triggers or p.id = p.relation then p.id else 0 end,
           p.fence, p.fence_column, p.mode, p.operations
      from (select *, true as has_name from by_name union all select *, false from by_oid) p
     cross join lateral (
          select count(*) > 0,
                 fencegate.trigger_arguments(p.fence, p.fence_column, p.mode) = any (array_agg(o.tgargs))
                     is true
            from fencegate.own_triggers(p.id) o) t (has_triggers, has_arguments)
     where p.has_name
           and not (p.mode = 'optional' and p.relispartition and fencegate.inherits_other_mode(p.id))
        -- A partition has the same triggers as its protected table.
        or not exists (select from pg_partition_ancestors(p.id) a, fencegate.own_triggers(a.relid)
                        where a.relid <> p.id)
           and (t.has_arguments
                -- It has lost its triggers, too. Then the old name must be free, and no table may show that
                -- the OIDs are from before a restore.
                or not exists (select from user_table u
                                where (u.nspname, u.relname) = (p.schema_name, p.table_name))
                   and not exists (select from by_name other, fencegate.own_triggers(other.id)
                                    where other.id <> other.relation))
     order by p.nspname, p.relname, p.has_name and p.id = p.relation desc, t.has_arguments desc,
              p.has_name desc;
end;
