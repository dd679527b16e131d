-- Protects the definitions in a schema. No table, index, function or type in it is created, changed or
-- dropped without the current token of the fence. So a schema migration that was paused past its lease does
-- not go on beside its successor. The rows of its tables are not protected: see fencegate.protect.
--
-- It uses event triggers, which only a superuser can create, or the administrator of some managed databases.
create or replace function fencegate.protect_schema(target regnamespace, fence text) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    event text;
begin
    if target is null or target = 'fencegate'::regnamespace then
        raise exception 'schema "%" cannot be protected', target
            using errcode = 'invalid_schema_name', hint = 'Name the schema of your own tables.';
    end if;
    perform fencegate.require_fence_name(fence);
    foreach event in array array['ddl_command_end', 'sql_drop'] loop
        if not exists (select from pg_event_trigger t where t.evtname = 'fencegate_' || event) then
            execute format('create event trigger %I on %s execute function fencegate.check_schema_change()', 'fencegate_' || event, event);
            execute format('alter event trigger %I enable always', 'fencegate_' || event);
        end if;
    end loop;
    if not exists (select from pg_event_trigger t where t.evtname = 'fencegate_ddl_command_start') then
        create event trigger fencegate_ddl_command_start on ddl_command_start when tag in ('DROP INDEX', 'CREATE INDEX', 'ALTER TABLE')
            execute function fencegate.check_concurrent_change();
        alter event trigger fencegate_ddl_command_start enable always;
    end if;
    insert into fencegate.protected_schema (name, fence, schema)
    values ((select n.nspname from pg_namespace n where n.oid = target), fence, target)
    on conflict (name) do update set fence = excluded.fence, schema = excluded.schema;
    perform fencegate.note_protected_schemas();
end;
$$;
