-- Returns whether this is the key of a current token's lock. The key is the beginning of the token's hash.
create or replace function fencegate.is_current_lock(key bigint) returns boolean
    language plpgsql stable set enable_seqscan = off
as $$
begin
    return exists (
        select from fencegate.current_token t
         where t.holder between int8send(key) and int8send(key) || decode(repeat('ff', 24), 'hex'));
end;
$$;
