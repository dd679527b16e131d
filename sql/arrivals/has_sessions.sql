-- Returns whether another session is known to have this token: it has logged in with the token's hash, or is
-- writing under the token. `fencegate run` then goes on waiting for the background steps of a scheduled job.
create or replace function fencegate.has_sessions(token text) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
declare
    hash bytea := fencegate.token_hash(token);
begin
    return exists (select from pg_stat_activity a
                    where a.application_name ^@ 'fencegate:'
                      and strpos(a.application_name, encode(substr(hash, 1, 9), 'base64')) > 0)
        or exists (select from fencegate.writers(fencegate.token_lock(hash)));
end;
$$;
