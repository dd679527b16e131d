-- Only for the gateways of 0.2.0, during a rolling upgrade.
--
-- Returns the bodies of the user's functions that may run for a request, as one text. The request calls a
-- function with the body `source`, or writes the table `relation`. The gateway searches the result for
-- statements that change a session.
--
-- Postgres does not record what a body calls or writes, so this matches names, in any schema. A body too
-- many costs only a reset of the session.
create or replace function fencegate.reached_source(source text, relation oid) returns text
    language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off set enable_seqscan = off
    set plan_cache_mode = force_generic_plan
as $$
declare
    identifier constant text := '(?:"([^"]+)"|((?:\w|[^[:ascii:]])+))';
    write_target constant text := '\m(?:into|update|delete\s+from|truncate(?:\s+table)?)\s+(?:only\s+)?'
                                  || '(?:' || identifier || '\s*\.\s*)?' || identifier;
    -- Each round examines the bodies and tables that the previous one has found.
    new_source text collate "C" := source;
    new_tables oid[] := array_remove(array[relation], null);
    new_functions oid[];
    seen_tables oid[] := '{}';
    seen_functions oid[] := '{}';
    all_source text;
begin
    while new_source is not null or new_tables <> '{}' loop
        -- A trigger may get the name of its setting as an argument. In `tgargs`, each ends with a zero byte.
        all_source := concat_ws(' ', all_source, new_source, (
            select string_agg(format('set_config(%L', argument), ' ')
              from pg_trigger t, string_to_table(encode(t.tgargs, 'escape'), '\000') argument
             where t.tgrelid = any (new_tables) and t.tgnargs > 0 and t.tgname !~ '^fencegate_'
               and (select p.prosrc ~* 'set_config' from pg_proc p where p.oid = t.tgfoid)));
        seen_tables := seen_tables || new_tables;
        -- A table calls functions from its triggers, defaults, constraints, policies and rules.
        new_functions := array(
            select p.oid from pg_proc p where p.proname = any (array(
                select unnest(array[called[1], lower(called[2])])::name
                  from regexp_matches(new_source, identifier || '\s*\(', 'g') called))
            union
            select t.tgfoid from pg_trigger t where t.tgrelid = any (new_tables)
            union
            select used.refobjid
              from pg_depend part join pg_depend used using (classid, objid)
             where part.refclassid = 'pg_class'::regclass and part.refobjid = any (new_tables)
               and part.classid = any ('{pg_attrdef, pg_constraint, pg_policy, pg_rewrite}'::regclass[])
               and part.deptype <> 'n' and used.refclassid = 'pg_proc'::regclass
            except
            select unnest(seen_functions));
        seen_functions := seen_functions || new_functions;
        -- A write also reaches a table's children, the tables in its rules, and those that cascade from it.
        new_tables := array(
            select c.oid from pg_class c where c.relname = any (array(
                select unnest(array[target[3], lower(target[4])])::name
                  from regexp_matches(new_source, write_target, 'gi') target))
            union
            select i.inhrelid from pg_inherits i where i.inhparent = any (new_tables)
            union
            select d.refobjid from pg_depend d
             where d.classid = 'pg_rewrite'::regclass and d.refclassid = 'pg_class'::regclass
               and d.objid = any (array(select r.oid from pg_rewrite r where r.ev_class = any (new_tables)))
            union
            select t.tgconstrrelid from pg_trigger t
             where t.tgrelid = any (new_tables) and t.tgisinternal
               and t.tgfoid::regproc::text ~ '^"RI_FKey_(cascade|setnull|setdefault)_'
            except
            select unnest(seen_tables));
        -- Printing a parsed body locks its tables, so only those are printed that call `set_config`, whose
        -- OID is 2078.
        select string_agg(case when p.prosqlbody::text ~ ':funcid 2078 ' then pg_get_function_sqlbody(p.oid)
                               else p.prosrc end, ' ')
          into new_source
          from pg_proc p
         where p.oid = any (new_functions)
           and p.pronamespace not in ('pg_catalog'::regnamespace, 'fencegate'::regnamespace);
    end loop;
    return all_source;
end;
$$;
