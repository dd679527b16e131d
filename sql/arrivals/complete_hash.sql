-- Returns the hash of the current token that begins with these nine bytes, or null.
create or replace function fencegate.complete_hash(prefix bytea) returns bytea
    language plpgsql stable set search_path = pg_catalog, pg_temp set enable_seqscan = off
as $$
begin
    return (select t.holder from fencegate.current_token t
             where length(prefix) = 9 and t.holder between prefix and prefix || decode(repeat('ff', 23), 'hex')
             limit 1);
end;
$$;
