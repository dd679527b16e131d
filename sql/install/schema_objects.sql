-- Lists the objects in the schema fencegate, and whether fencegate created each of them. The default
-- search_path begins with "$user", so a role named fencegate creates its own tables and functions there.
--
-- A routine is fencegate's if its name and the names of its parameters are known. One from an earlier release
-- may lack the last parameters, and may have been renamed to NAME_v1. `has_own_name` is also true for another
-- routine of a known name.
create or replace function fencegate.schema_objects()
    returns table (kind text, identity text, is_own boolean, has_own_name boolean)
    language sql stable set search_path = pg_catalog, pg_temp set jit = off
as $$
    with own (name, parameters) as (values
        -- Migrations drop these.
        ('has_definition', 'relations,types,functions,hash'),
        ('protection_problems', 'tables'),
        ('reached_source', 'source,relation'),
        ('use_token', 'token'),
        ('was_planned_with', 'relations,types,functions,hash'),
        @objects
    ), present as materialized (
        select replace(i.type, 'statistics object', 'statistics') as kind, i.identity,
               coalesce(regexp_replace(p.proname, '_v[0-9]+$', ''),
                        case when i.type in ('table', 'view', 'statistics object') then i.name end) as name,
               coalesce(array_to_string(p.proargnames[:p.pronargs], ','),
                        repeat('?', p.pronargs)) as parameters
          from pg_depend d
         cross join pg_identify_object(d.classid, d.objid, 0) i
          left join pg_proc p on (p.tableoid, p.oid) = (d.classid, d.objid)
         where d.refclassid = 'pg_namespace'::regclass and d.refobjid = to_regnamespace('fencegate')
           and d.deptype = 'n'
           -- The members of an extension move with it, and the sequence of a column moves with its table.
           and not exists (select from pg_depend part
                            where (part.classid, part.objid) = (d.classid, d.objid)
                              and (part.deptype = 'e' or i.type = 'sequence' and part.deptype in ('a', 'i')))
    )
    select o.kind, o.identity,
           bool_or(own.name is not null and starts_with(concat(own.parameters, ','), concat(o.parameters, ','))
                   -- Before the installation, only this function is fencegate's.
                   and (to_regclass('fencegate.current_token') is not null or o.name = 'schema_objects')),
           bool_or(own.name is not null)
      from present o
      left join own on own.name = o.name and (own.parameters is null) = (o.parameters is null)
     group by o.kind, o.identity
$$;
