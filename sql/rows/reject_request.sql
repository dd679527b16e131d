-- Raises an error that rolls a statement of the gateway back. The gateway knows the reason by its SQLSTATE,
-- and gives its client the message. This one has no values, because the server logs it.
create or replace function fencegate.reject_request(code text, subject text[] default '{}') returns boolean
    language plpgsql volatile
as $$
declare
    message constant text := 'fencegate: the gateway has rejected a request, and told its client why';
begin
    -- The coordinator of Citus passes on the hint of a worker's error, but not its column.
    if pg_catalog.current_setting('application_name') like 'citus_internal%' then
        raise exception using message = message, errcode = code, hint = pg_catalog.to_json(subject);
    end if;
    raise exception using message = message, errcode = code, column = pg_catalog.to_json(subject);
end;
$$;
