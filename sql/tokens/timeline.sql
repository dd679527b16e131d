-- Identifies the history of the database: a restart keeps it, a promotion, a restore and a copy change it, because commits may then be
-- lost. Where the server does not name its timeline, as on Aurora, or never changes it, as on Neon, each run of the server counts as one.
create or replace function fencegate.timeline() returns text
    language plpgsql stable
as $$
begin
    if current_setting('neon.timeline_id', true) <> '' or to_regprocedure('pg_catalog.aurora_version()') is not null then
        return fencegate.server_run();
    end if;
    -- pg_control_checkpoint() still names the old timeline for some seconds after a promotion.
    return concat_ws(' ', (pg_control_system()).system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8),
                     pg_relation_filepath('fencegate.current_token'));
exception when insufficient_privilege or feature_not_supported or undefined_function then
    return fencegate.server_run();
end;
$$;
