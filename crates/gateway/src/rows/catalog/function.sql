-- Describes the functions with the name $1, which is its name in SQL or else its exact spelling.
-- $4 is `LOCAL_NAME_PATTERN`.
with recursive spelling (parts, place) as (
    select case when $1 ~ $4 then parse_ident($1) end, 1
     union all
    select string_to_array($1, '.'), 2
), candidate as (
    select p.*, n.nspname
      from spelling s
      join pg_proc p on p.proname = s.parts[cardinality(s.parts)]::name
      join pg_namespace n on n.oid = p.pronamespace
     where case cardinality(s.parts) when 1 then n.nspname = any (current_schemas(true))
                                     when 2 then n.nspname = s.parts[1] end
     -- Built-in functions are never served, so they hide no function of the user's.
     order by n.nspname = 'pg_catalog', s.place, array_position(current_schemas(true), n.nspname)
     fetch first row with ties
), argument as (
    select p.oid as function, a.*, row_number() over (partition by p.oid order by a.place) as number
      from candidate p,
           unnest(coalesce(p.proallargtypes, p.proargtypes::oid[]), p.proargnames, p.proargmodes)
               with ordinality a (type, name, mode, place)
     where coalesce(a.mode, 'i') in ('i', 'b', 'v')
), dependency (relations, functions) as (
    select '{}'::oid[], array(select oid from candidate)
), root_type (oid) as (
    select type from argument
), description as (
    select json_build_object(
        'oid', p.oid::int8,
        'identifier', format('%I.%I', p.nspname, p.proname),
        'schema', p.nspname,
        'signature', p.oid::regprocedure::text,
        'is_internal', p.nspname in ('fencegate', 'pg_catalog'),
        'is_callable', p.prokind = 'f' and p.prorettype not in ('trigger'::regtype, 'event_trigger'::regtype)
            and not exists (select from argument a join pg_type t on t.oid = a.type
                             where a.function = p.oid and t.typtype = 'p'),
        'returns', case when p.proretset then 'set' when p.prorettype = 'void'::regtype then 'nothing' else 'value' end,
        'arguments', array(select json_build_object(
                                  'name', coalesce(a.name, ''), 'identifier', quote_ident(coalesce(a.name, '')),
                                  'type_oid', a.type::int8, 'is_variadic', a.mode is not distinct from 'v',
                                  'has_default', a.number > p.pronargs - p.pronargdefaults)
                             from argument a where a.function = p.oid order by a.number)) as json
      from candidate p
)
