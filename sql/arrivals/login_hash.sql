-- Returns the token's hash with which this session has logged in, or null. `fencegate run` puts `fencegate:`
-- and the hash in Base64 into PGAPPNAME, which reaches Postgres even if a program replaces or ignores
-- PGOPTIONS. Other sessions can read the hash, but no table accepts it in place of a missing token.
--
-- A name that was set after the login does not count, because PgBouncer 1.18 leaves one client's name to the
-- next client that has none.
create or replace function fencegate.login_hash() returns bytea
    language plpgsql volatile
as $$
declare
    name text := current_setting('application_name');
begin
    if not (name ^@ 'fencegate:' and length(name) = 54 and name ~ '^fencegate:[A-Za-z0-9+/]+=$') then
        return null;
    -- A reset shows the value of the login, at a fraction of the cost of pg_settings.
    elsif set_config('application_name', null, true) <> name then
        name := set_config('application_name', name, true);
        return null;
    end if;
    return decode(substr(name, 11), 'base64');
end;
$$;
