-- Event trigger of protected schemas. It runs after the command, when Postgres tells which objects it changed; an error rolls it back.
create or replace function fencegate.check_schema_change() returns event_trigger
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
declare
    changed record;
begin
    if tg_event = 'sql_drop' then
        for changed in
            select p.fence
              from pg_event_trigger_dropped_objects() d
              join fencegate.protected_schema p
                on p.name = case d.object_type when 'schema' then d.object_name when 'rule' then d.address_names[1] else d.schema_name end
             group by p.fence
        loop
            perform fencegate.check_write(changed.fence, null, false);
        end loop;
    else
        -- Postgres does not tell from which schema `alter ... set schema` has moved an object, so that may
        -- have been a protected one. The command has just written the object's dependency on its new schema.
        if tg_tag ^@ 'ALTER ' and exists (
            select from pg_event_trigger_ddl_commands() c
              join pg_depend d on (d.classid, d.objid) = (c.classid, c.objid)
             where d.refclassid = 'pg_namespace'::regclass and age(d.xmin) <= 0)
        then
            perform fencegate.check_tokens(null);
        end if;
        -- A new schema has the protection of the last one with its name, and so has a restored one.
        update fencegate.protected_schema p set schema = n.oid
          from pg_namespace n where n.nspname = p.name and n.oid is distinct from p.schema;
        -- Forgets the numbers of schemas that were dropped, or not restored. Others are not taken for them then.
        if not exists (select from pg_event_trigger_ddl_commands() c where c.command_tag = 'ALTER SCHEMA') then
            update fencegate.protected_schema p set schema = null
             where p.schema is not null and not exists (select from pg_namespace o where o.oid = p.schema);
        end if;
        -- Postgres does not tell the old name of a schema. After a restore the numbers are new: there it is the protected one that is missing.
        for changed in
            select p.fence, p.name, n.nspname as new_name
              from pg_event_trigger_ddl_commands() c
              join pg_namespace n on n.oid = c.objid
              join fencegate.protected_schema p
                on p.schema = n.oid or p.schema is not null and not exists (select from pg_namespace o where o.oid = p.schema)
             where c.command_tag = 'ALTER SCHEMA' and p.name <> n.nspname
               and not exists (select from fencegate.protected_schema o where o.name = n.nspname)
        loop
            perform fencegate.check_write(changed.fence, null, false);
            update fencegate.protected_schema p set name = changed.new_name where p.name = changed.name;
            perform fencegate.note_protected_schemas();
        end loop;
        for changed in
            select p.fence, max(c.objid) filter (where c.classid = 'pg_class'::regclass) as relation
              from pg_event_trigger_ddl_commands() c
              -- Postgres does not tell the schema of triggers, policies and rules.
              join fencegate.protected_schema p
                on p.name = case when c.classid not in ('pg_trigger'::regclass, 'pg_policy'::regclass, 'pg_rewrite'::regclass) then c.schema_name
                                 else (pg_identify_object_as_address(c.classid, c.objid, c.objsubid)).object_names[1] end
             where c.command_tag <> 'REFRESH MATERIALIZED VIEW'
             group by p.fence
        loop
            perform fencegate.check_write(changed.fence, changed.relation, false);
        end loop;
    end if;
end;
$$;
