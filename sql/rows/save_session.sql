-- Stores what fencegate.reset_session restores: the role, and the settings that a pooler, a login trigger or
-- the gateway has made. The gateway calls this before a request sets anything. It is slow, so it does nothing
-- if the session has its settings stored already.
--
-- Only a pooler or a login trigger can have made a custom setting that `reset all` would remove.
create or replace function fencegate.save_session(is_pooled boolean) returns void
    language plpgsql volatile
as $$
declare
    names text[];
    custom text;
begin
    if pg_catalog.current_setting('fencegate.session_settings', true) <> '' then
        return;
    end if;
    names := array(select name from pg_catalog.pg_settings
                    where source = 'session' and name !~ '^transaction_(isolation|read_only|deferrable)$');
    if is_pooled or exists (select from pg_catalog.pg_event_trigger where evtevent = 'login') then
        for custom in select name from fencegate.custom_setting_names() name loop
            -- A value from the role, the database or the server's file outlasts the reset, so leave it out.
            -- Only a trial shows that, and the exception undoes the trial.
            begin
                if pg_catalog.current_setting(custom, true) <> '' then
                    if pg_catalog.current_setting(custom) <> pg_catalog.set_config(custom, null, true) then
                        names := names || custom;
                    end if;
                    raise no_data_found;
                end if;
            exception when no_data_found or insufficient_privilege or cant_change_runtime_param then
                null;
            end;
        end loop;
    end if;
    -- The roles come last, because they may lack the privileges for the other settings.
    perform pg_catalog.set_config(
                'fencegate.session_settings',
                pg_catalog.array_agg(array[name, pg_catalog.current_setting(name)] order by place)::text, false)
       from pg_catalog.unnest(names || '{session_authorization, role}') with ordinality s (name, place);
end;
$$;
