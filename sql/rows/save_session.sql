-- Stores what fencegate.reset_session restores: the role, and the settings that a pooler, a login trigger or
-- the gateway has made. The gateway calls this before a request sets anything.
--
-- Finding the names is slow, so a session does that once. A pooler sets other values for each of its clients,
-- so each pooled request reads the values again.
create or replace function fencegate.save_session(is_pooled boolean) returns void
    language plpgsql volatile
as $$
declare
    -- Pairs of a name and a value.
    saved text[] := nullif(pg_catalog.current_setting('fencegate.session_settings', true), '');
    names text[] := saved[:][1:1];
    setting text;
    value text;
begin
    if saved is null then
        names := fencegate.session_setting_names(is_pooled);
    elsif not is_pooled then
        return;
    else
        -- PgBouncer may first set these for a later client. Store them only if they differ from their
        -- defaults, because a restored default would hide the server's next reload.
        foreach setting in array '{search_path, IntervalStyle, default_transaction_read_only}'::text[] loop
            continue when setting = any (names);
            value := pg_catalog.current_setting(setting);
            if value <> pg_catalog.set_config(setting, null, true) then
                value := pg_catalog.set_config(setting, value, true);
                names := array[setting] || names;
            end if;
        end loop;
    end if;
    saved := '{}';
    foreach setting in array names loop
        saved := saved || array[[setting, pg_catalog.current_setting(setting)]];
    end loop;
    value := pg_catalog.set_config('fencegate.session_settings', saved::text, false);
end;
$$;
