-- Returns a number that changes with the definition of these relations, types and functions. It is the same in
-- every session.
--
-- Every change of a catalog's row gives the row a new `xmin`. An object that becomes relevant later, such as a
-- new trigger or partition, adds a row that refers to a listed object.
create or replace function fencegate.catalog_version(relations oid[], types oid[], functions oid[])
    returns bigint
    language plpgsql stable set enable_seqscan = off set plan_cache_mode = force_generic_plan set jit = off
as $$
declare
    version bigint := 0;
begin
    if relations <> '{}' then
        version := coalesce(pg_catalog.sum(pg_catalog.hashtext(xmin::text)), 0) from (
            select xmin from pg_catalog.pg_class where oid = any (relations)
             union all select xmin from pg_catalog.pg_inherits where inhparent = any (relations)
             union all select xmin from pg_catalog.pg_inherits where inhrelid = any (relations)
             union all select xmin from pg_catalog.pg_attribute where attrelid = any (relations) and attnum > 0
             union all select xmin from pg_catalog.pg_attrdef where adrelid = any (relations)
             union all select xmin from pg_catalog.pg_constraint where conrelid = any (relations)
             union all select xmin from pg_catalog.pg_index where indrelid = any (relations)
             union all select xmin from pg_catalog.pg_trigger where tgrelid = any (relations)
             union all select xmin from pg_catalog.pg_policy where polrelid = any (relations)
             union all select xmin from pg_catalog.pg_rewrite where ev_class = any (relations)
             union all select xmin from pg_catalog.pg_statistic_ext where stxrelid = any (relations)) changed;
    end if;
    if types <> '{}' then
        version := version + coalesce(pg_catalog.sum(pg_catalog.hashtext(xmin::text)), 0) from (
            select xmin from pg_catalog.pg_type where oid = any (types)
             union all select xmin from pg_catalog.pg_constraint where contypid = any (types)
             union all select xmin from pg_catalog.pg_cast where castsource = any (types)) changed;
    end if;
    if functions <> '{}' then
        version := version + coalesce(pg_catalog.sum(pg_catalog.hashtext(xmin::text)), 0)
                     from pg_catalog.pg_proc where oid = any (functions);
    end if;
    return version;
end;
$$;
