-- Returns the settings of this session that `reset all` would remove, followed by the two that hold its roles.
-- Only a pooler or a login trigger can have made a custom setting.
create or replace function fencegate.session_setting_names(is_pooled boolean) returns text[]
    language plpgsql volatile
as $$
declare
    names text[];
    custom text;
begin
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
    return names || '{session_authorization, role}';
end;
$$;
