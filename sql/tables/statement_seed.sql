-- Returns a random number for fencegate.is_first_row. It is declared immutable, although it is not, so that
-- Postgres evaluates it once for each statement in the condition of a trigger, and not for each row.
-- Its names are qualified, because `set search_path` would take longer than all the rest.
create or replace function fencegate.statement_seed() returns bigint
    language plpgsql immutable
as $$
begin
    return pg_catalog.uuid_hash_extended(pg_catalog.gen_random_uuid(), 0);
end;
$$;
