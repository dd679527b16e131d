-- Returns the rows of fencegate.examine_protections for these tables, or without an argument for all tables
-- that are or were protected.
--
-- Examining a table is slow, and in a large schema most tables are alike: they have the same kind of
-- protection, and triggers that differ only in their table and its fence. So one table of each such group is
-- examined first, and the others only if that one has a problem. A table in a partition tree, or one whose
-- name or OID has changed, is a group by itself.
create or replace function fencegate.diagnose_protections(tables oid[] default null)
    returns table (relation oid, protected_table text, cause text, problem text)
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp set jit = off
    set enable_seqscan = off set plan_cache_mode = force_generic_plan
as $$
declare
    ids oid[];
    samples oid[];
    suspects oid[];
begin
    if tables is null then
        tables := array(
            select t.tgrelid from pg_trigger t where t.tgname = 'fencegate_statement'
            union
            select p.relation from fencegate.protected_table p
            union
            select c.oid from fencegate.protected_table p
              join pg_namespace n on n.nspname = p.schema_name
              join pg_class c on c.relnamespace = n.oid and c.relname = p.table_name);
    end if;
    select array_agg(g.id), array_agg(g.sample) into ids, samples from (
        select t.id, case when s.shape is null then t.id else min(t.id) over (partition by s.shape) end
          from unnest(tables) t (id)
          left join lateral (
              select concat(p.mode, p.operations, p.fence_column is null, array(
                  select (o.tgname, o.tgtype, o.tgenabled, o.tgargs = expected, array(
                             -- The functions that the trigger calls, and the column that it reads.
                             select case d.refobjsubid when 0 then nullif(d.refobjid, c.oid)::int8
                                                       else d.refobjsubid - column_number end
                               from pg_depend d where (d.classid, d.objid) = (o.tableoid, o.oid)))
                    from pg_trigger o where o.tgrelid = c.oid and o.tgname ^@ 'fencegate_'
                   order by o.tgname), column_number is null) collate "C"
                from pg_class c join pg_namespace n on n.oid = c.relnamespace
                join fencegate.protected_table p
                  on (p.schema_name, p.table_name, p.relation) = (n.nspname, c.relname, c.oid)
               cross join lateral (
                    select fencegate.trigger_arguments(p.fence, p.fence_column, p.mode),
                           (select a.attnum from pg_attribute a
                             where a.attrelid = c.oid and a.attname = p.fence_column)
                    offset 0) protection (expected, column_number)
               where c.oid = t.id and c.relkind = 'r' and not c.relispartition
              offset 0) s (shape) on true) g (id, sample);
    if ids is null then
        return;
    end if;
    suspects := array(
        select g.id from unnest(ids, samples) g (id, sample)
         where g.sample in (select e.relation from fencegate.examine_protections(samples) e));
    if suspects <> '{}' then
        return query select * from fencegate.examine_protections(suspects);
    end if;
end;
$$;
