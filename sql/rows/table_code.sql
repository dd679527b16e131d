-- Returns whether the catalog proves that a read of a table, and a write, runs no code of the user's. Such a
-- request is *plain*: it reads no setting of a tenant, and leaves nothing in its session. Also returns the
-- functions on which that answer depends. Takes no lock on the table.
--
-- `plain_commands` lists the writes that are plain, and `has_plain_writes` says whether all are. They differ in
-- the triggers that they fire. A `key_update` is an update that may change a column to which a foreign key refers.
--
-- Each test is a list of what is allowed, so whatever it overlooks is slower, and not unsafe. Only parse trees
-- name the built-in functions of an expression: pg_depend leaves them out.
create or replace function fencegate.table_code(
    relation oid, out has_plain_reads boolean, out has_plain_writes boolean, out functions oid[],
    out plain_commands text[]
) language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off set enable_seqscan = off
    set plan_cache_mode = force_generic_plan
as $$
declare
    first_user_oid constant oid := 16384;
    -- Sets of commands, as bits. Those of insert, delete and update are the same as in a trigger's type.
    inserts constant int := 4;
    deletes constant int := 8;
    updates constant int := 16;
    key_updates constant int := 32;
    writes constant int := inserts | deletes | updates | key_updates;
    reads constant int := 1;
    everything constant int := reads | writes;
    -- The commands that may run the user's code.
    unproved int;
    plain_nodes constant text := 'ARRAY|ARRAYCOERCEEXPR|ARRAYEXPR|BOOLEANTEST|BOOLEXPR|CASE|CASEEXPR|CASETESTEXPR|'
        'CASEWHEN|COALESCE|COALESCEEXPR|COERCETODOMAIN|COERCETODOMAINVALUE|COERCEVIAIO|COLLATE|COLLATEEXPR|CONST|'
        'DISTINCTEXPR|FIELDSELECT|FUNCEXPR|MINMAX|MINMAXEXPR|NAMEDARGEXPR|NULLIFEXPR|NULLTEST|OPEXPR|RELABELTYPE|'
        'ROW|ROWEXPR|SCALARARRAYOPEXPR|SQLVALUEFUNCTION|SUBSCRIPTINGREF|VAR|WHEN';
    -- Sequences, the clock, random UUIDs, and triggers that only check a constraint or set the time.
    plain_functions constant name[] := '{nextval, clock_timestamp, gen_random_uuid, uuidv4, uuidv7,
        uuid_generate_v1, uuid_generate_v1mc, uuid_generate_v4, moddatetime, unique_key_recheck,
        RI_FKey_check_ins, RI_FKey_check_upd, RI_FKey_noaction_del, RI_FKey_noaction_upd,
        RI_FKey_restrict_del, RI_FKey_restrict_upd}';
    key_actions constant oid[] := array['"RI_FKey_cascade_upd"', '"RI_FKey_setnull_upd"',
                                        '"RI_FKey_setdefault_upd"']::regproc[];
    time_types constant oid[] := '{date, time, timetz, timestamp, timestamptz}'::regtype[];
    clock constant text := '(?: (?:pg_catalog\.)? (?:now|(?:clock|statement|transaction)_timestamp) \s* \(\s*\)
                              | (?:current_timestamp|localtimestamp) (?:\s* \(\d\))? | current_date )';
    zone constant text := $z$ '[\w/]+' (?:::text)? $z$;
    -- The body of a trigger that only sets columns to the current time.
    sets_time constant text := format(
        '(?ix) ^\s* begin \s+
         (?: new \. (?:\w+|"\w+") \s* :?= \s*
             (?: %1$s (?:\s+ at \s+ time \s+ zone \s+ %2$s)? | timezone \( %2$s , \s* %1$s \) ) \s* ; \s* )+
         return \s+ new \s* ; \s* end \s* ;? \s* $', clock, zone);
    family oid[];
    -- A write to a partition evaluates the partition keys of its parents, too.
    keyed oid[];
    types oid[];
begin
    family := array(
        with recursive member (oid) as (
            select relation
             union
            select unnest(array(select i.inhrelid from pg_inherits i where i.inhparent = member.oid)) from member)
        table member);
    keyed := family || array(select relid::oid from pg_partition_ancestors(relation));
    types := fencegate.type_parts(array(select distinct a.atttypid from pg_attribute a
                                         where a.attrelid = any (family) and a.attnum > 0));
    with trigger as (
        -- Bits 1 and 2 of the type mean `before`, for each row.
        select distinct t.tgfoid as function, t.tgtype & 3 = 3 as is_before_row, t.tgqual::text as condition,
               case when t.tgfoid = any (key_actions) then key_updates
                    else t.tgtype & (inserts | deletes | updates) end as commands
          from pg_trigger t
         where t.tgrelid = any (family) and t.tgenabled <> 'D' and t.tgtype & 28 <> 0
           and not (starts_with(t.tgname, 'fencegate_')
                    and t.tgfoid = any (array(select p.oid from pg_proc p
                                               where p.proname in ('check_row', 'check_rows', 'check_statement')
                                                 and p.pronamespace = 'fencegate'::regnamespace)))
    ), expression (tree, commands) as (
        -- The planner may evaluate a part of these for a read, too.
        select k.conbin::text, everything from pg_constraint k where k.conrelid = any (family)
         union select k.conbin::text, everything from pg_constraint k where k.contypid = any (types)
         union select concat(i.indexprs, i.indpred), everything from pg_index i where i.indrelid = any (family)
         union select p.partexprs::text, everything from pg_partitioned_table p where p.partrelid = any (keyed)
         union select s.stxexprs::text, everything from pg_statistic_ext s where s.stxrelid = any (family)
         union select d.adbin::text, (select case a.attgenerated when 'v' then everything else writes end
                                        from pg_attribute a
                                       where (a.attrelid, a.attnum) = (d.adrelid, d.adnum))
                 from pg_attrdef d where d.adrelid = any (family)
         union select t.typdefaultbin::text, writes from pg_type t where t.oid = any (types)
         union select condition, commands from trigger
    ), operator_class (oid) as (
        select unnest(i.indclass) from pg_index i where i.indrelid = any (family)
         union select unnest(p.partclass) from pg_partitioned_table p where p.partrelid = any (keyed)
         union select c.oid from pg_opclass c
                where c.oid >= first_user_oid and c.opcdefault and c.opcintype = any (types)
    ), called (function, commands, is_before_row) as (
        select id[1]::oid, commands, false from expression, regexp_matches(tree, 'funcid ([1-9]\d*)', 'g') id
         union select function, commands, is_before_row from trigger
         union select c.castfunc, everything, false from pg_cast c
                where c.oid >= first_user_oid and (c.castsource = any (types) or c.casttarget = any (types))
         union select r.rngsubdiff, everything, false from pg_range r
                where r.rngtypid = any (types) and r.rngtypid >= first_user_oid
         union select p.amproc, everything, false from operator_class o, lateral (
                   select p.amproc from pg_opclass c join pg_amproc p on p.amprocfamily = c.opcfamily
                    where c.oid = o.oid and c.oid >= first_user_oid and not exists (
                              select from pg_depend d
                               where (d.classid, d.objid, d.deptype) = ('pg_opclass'::regclass, c.oid, 'e'))
                   offset 0) p
    ), part (is_plain, commands) as (
        select c.relkind in ('r', 'p') and not row_security_active(relation), everything
          from pg_class c where c.oid = any (family)
         union all
        select false, writes from pg_rewrite r where r.ev_class = any (family)
         union all
        -- A new trigger on a partition or a child outdates no plan of a write to its parent.
        select false, writes from pg_class c
         where c.oid = relation and (c.relkind = 'p' or cardinality(family) > 1)
         union all
        -- A cast to another domain would run that domain's constraints.
        select tree !~ ('\{(?!(' || plain_nodes || ') )')
               and types @> array(select id[1]::oid from regexp_matches(tree, ':resulttype (\d+)', 'g') id
                                   where id[1]::oid >= first_user_oid),
               commands
          from expression where tree is not null
         union all
        select case when p.oid < first_user_oid or exists (
                             select from pg_depend d
                              where (d.classid, d.objid, d.deptype) = ('pg_proc'::regclass, p.oid, 'e'))
                    then p.provolatile = 'i' or p.proname = any (plain_functions)
                         -- `now`, and what converts or compares times in the session's zone.
                         or p.oid < first_user_oid and p.provolatile = 's'
                            and (p.proargtypes::oid[] || p.prorettype) && time_types
                    else c.is_before_row
                         and regexp_replace(p.prosrc collate "C", '--[^\r\n]*', '', 'g') ~ sets_time
                         and p.prolang = (select l.oid from pg_language l where l.lanname = 'plpgsql') end,
               c.commands
          from called c, lateral (select * from pg_proc p where p.oid = c.function offset 0) p
    )
    select coalesce(bit_or(commands) filter (where is_plain is not true), 0),
           array(select distinct function from called where function >= first_user_oid order by 1)
      into unproved, functions
      from part;
    has_plain_reads := unproved & reads = 0;
    has_plain_writes := unproved & writes = 0;
    plain_commands := array(
        select name from (values ('insert', inserts), ('update', updates), ('key_update', updates | key_updates),
                                 ('delete', deletes)) command (name, bits)
         where unproved & bits = 0);
end;
$$;
