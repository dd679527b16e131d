-- Undoes what a request has left in its session, because the next request may be another tenant's.
-- `has_rolled_back` says whether the request has rolled back a transaction.
--
-- The gateway calls this in a transaction that follows the request's own. If the session cannot be cleaned,
-- this raises an error, and the gateway disconnects. That transaction is then still open, so a pooler closes
-- the session, too, and gives it to no other client.
--
-- `discard all` would drop the gateway's prepared statements, and `discard sequences` would use up a
-- sequence's cache in each request.
create or replace function fencegate.reset_session(has_rolled_back boolean) returns void
    language plpgsql volatile
as $$
declare
    -- It is empty after a function's own `reset all`.
    saved text := nullif(pg_catalog.current_setting('fencegate.session_settings', true), '');
    -- PL/pgSQL keeps using the row type of a table that is gone. Only the session's pending statistics show a
    -- table that was rolled back.
    has_tables boolean := has_rolled_back
        and pg_catalog.pg_stat_get_xact_tuples_inserted('pg_catalog.pg_type'::regclass) > 0;
    pair text[];
    value text;
begin
    perform pg_catalog.pg_advisory_unlock_all();
    if not has_tables and pg_catalog.pg_my_temp_schema() <> 0 then
        has_tables := exists (select from pg_catalog.pg_depend
                               where refclassid = 'pg_catalog.pg_namespace'::regclass
                                 and refobjid = pg_catalog.pg_my_temp_schema());
    end if;
    if has_tables or saved is null then
        raise exception 'fencegate: the gateway closes this session, because its request has %',
                        case when has_tables then 'created a temporary table' else 'run `reset all`' end;
    end if;
    execute 'close all';
    unlisten *;
    reset session authorization;
    reset all;
    foreach pair slice 1 in array saved::text[] loop
        value := pg_catalog.set_config(pair[1], pair[2], false);
    end loop;
    value := pg_catalog.set_config('fencegate.session_settings', saved, false);
end;
$$;
