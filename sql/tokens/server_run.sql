-- Identifies this run of the database server, on this copy of the table. A restart, a promotion, a restore, a copy and
-- `vacuum full` each change it.
create or replace function fencegate.server_run() returns text
    language sql stable parallel safe
    return extract(epoch from pg_postmaster_start_time()) || ' ' || pg_relation_filepath('fencegate.current_token');
