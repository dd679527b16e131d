-- Ends the query of table.sql or function.sql. Adds the types of `root_type` with those that they are made
-- of, the fingerprint of those and of `dependency`, and the settings that psql would have.
-- $2 and $3 are the time zone and the date style.
, used_type (oid) as materialized (
    select unnest(fencegate.type_parts(array(select oid from root_type)))
), fingerprint as (
    -- A composite type has its fields in a relation.
    select d.relations || array(select t.typrelid from pg_type t
                                 where t.oid = any (array(select oid from used_type)) and t.typrelid <> 0)
               as relations,
           array(select oid from used_type where oid >= 16384) as types, d.functions
      from dependency d
)
select (select json_agg(json) from description) as descriptions,
       (select json_build_object('relations', relations::text, 'types', types::text, 'functions', functions::text,
                                 'hash', fencegate.definition_hash(relations, types, functions),
                                 'table_version', fencegate.catalog_version(relations[:1], '{}', '{}'),
                                 'code_version', fencegate.catalog_version('{}', types, functions))
          from fingerprint) as fingerprint,
       (select coalesce(json_object_agg(t.oid, json_build_object(
                   'name', format_type(t.oid, -1),
                   'operator_schema', coalesce(btree.operator_schema, 'pg_catalog'),
                   'operator_names', btree.operator_names,
                   'shape', case
                       when t.typtype = 'd'
                           then json_build_object('domain', json_build_array(t.typbasetype::int8, t.typtypmod))
                       when t.oid in ('int2vector'::regtype, 'oidvector'::regtype) then '"vector"'
                       when t.typcategory = 'A' then json_build_object('array', json_build_array(
                           t.typelem::int8, (select e.typdelim from pg_type e where e.oid = t.typelem)))
                       when t.typtype = 'c' then json_build_object('composite', array(
                           select json_build_array(a.attname, a.atttypid::int8) from pg_attribute a
                            where a.attrelid = t.typrelid and a.attnum > 0 and not a.attisdropped order by a.attnum))
                       when t.typtype in ('r', 'm') then json_build_object('range', (
                           select r.rngsubtype::int8 from pg_range r where t.oid in (r.rngtypid, r.rngmultitypid)))
                       when t.typtype <> 'b' then '"other"'
                       when t.typname in ('json', 'jsonb') then '"json"'
                       when t.typname in ('date', 'timestamp') then '"date"'
                       when t.typname in ('hstore', 'interval', 'money', 'time', 'timestamptz', 'timetz')
                           then to_json(t.typname)
                       when t.typcategory = 'S' or t.typname in ('bytea', 'char', 'tsvector', 'xml') then '"text"'
                       else '"other"' end)), '{}')
          from pg_type t, lateral (
                   select min(o.oprnamespace::regnamespace::text) filter (where m.amopstrategy = 3)
                              as operator_schema,
                          json_object_agg((array['<', '<=', '=', '>=', '>'])[m.amopstrategy], o.oprname)
                              as operator_names
                     from pg_opclass c
                     join pg_amop m on (m.amopfamily, m.amoplefttype, m.amoprighttype)
                                     = (c.opcfamily, t.oid, t.oid)
                     join pg_operator o on o.oid = m.amopopr
                    where c.opcintype = t.oid and c.opcdefault
                      and c.opcmethod = (select oid from pg_am where amname = 'btree')) btree
         where t.oid = any (array(select oid from used_type))) as types,
       json_build_object(
           -- `set_config` rejects a wrong value.
           'time_settings', json_build_object(
               'time_zone', quote_literal(set_config('timezone', $2, true)),
               'date_style', quote_literal(set_config('datestyle', $3, true))),
           'constants_hash', hashtextextended(concat($3, array(
               select (e.oid, e.enumlabel) from pg_enum e
                where e.enumtypid = any (array(select oid from used_type)) order by e.oid)), 0),
           'point_groups_money', 1000::money::text like '%1.000%'
       ) as locale
