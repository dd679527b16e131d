-- Returns these types, and those that they are made of.
create or replace function fencegate.type_parts(types oid[]) returns oid[]
    language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off set enable_seqscan = off
    set plan_cache_mode = force_generic_plan
as $$
begin
    return array(
        with recursive part (oid) as (
            select unnest(types)
             union
            select unnest(array[t.typbasetype, t.typelem]
                          || array(select a.atttypid from pg_attribute a
                                    where a.attrelid = t.typrelid and a.attnum > 0)
                          || array(select r.rngsubtype from pg_range r
                                    where t.oid in (r.rngtypid, r.rngmultitypid)))
              from part, lateral (select * from pg_type t where t.oid = part.oid offset 0) t)
        select oid from part where oid <> 0 order by oid);
end;
$$;
