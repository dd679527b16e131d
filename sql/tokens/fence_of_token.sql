-- Returns the fence whose current token has this SHA-256, or null.
create or replace function fencegate.fence_of_token(hash bytea) returns text
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off
as $$
begin
    return (select t.name from fencegate.current_token t where t.holder = hash limit 1);
end;
$$;
