-- Returns the hashes of the tokens with which this session has logged in. `fencegate run` puts `fencegate:`
-- and its token's hash in Base64 into PGAPPNAME, which reaches Postgres even if a program replaces or ignores
-- PGOPTIONS. Other sessions can read the hash, but no table accepts it in place of a missing token.
--
-- A name has only 63 bytes, so under nested runs it lists the first nine bytes of each hash, with commas. If
-- no current token begins with them, they are returned as they are, and match no fence.
--
-- A name that was set after the login does not count, because PgBouncer 1.18 leaves one client's name to the
-- next client that has none.
create or replace function fencegate.login_hashes() returns bytea[]
    language plpgsql volatile
as $$
declare
    name text := current_setting('application_name');
    is_single boolean := length(name) = 54 and name ~ '^fencegate:[A-Za-z0-9+/]+=$';
begin
    if not is_single and name || ',' !~ '^fencegate:([A-Za-z0-9+/]{12},)+$' then
        return '{}';
    -- A reset shows the value of the login, at a fraction of the cost of pg_settings.
    elsif set_config('application_name', null, true) <> name then
        name := set_config('application_name', name, true);
        return '{}';
    elsif is_single then
        return array[decode(substr(name, 11), 'base64')];
    end if;
    return array(select coalesce(fencegate.complete_hash(prefix), prefix)
                   from string_to_table(substr(name, 11), ',') word, decode(word, 'base64') prefix);
end;
$$;
