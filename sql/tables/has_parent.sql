-- Only for the triggers of earlier versions, until fencegate.renew_protections has replaced them.
-- Returns whether a table is a partition, or inherits from another table. It is declared immutable, although it is not, so that Postgres evaluates
-- it once for each statement in the condition of the trigger fencegate_partition, and not for each row.
-- Its names are qualified, because `set search_path` would take longer than all the rest.
create or replace function fencegate.has_parent(relation regclass) returns boolean
    language plpgsql immutable
as $$
begin
    return exists (select from pg_catalog.pg_inherits i where i.inhrelid operator(pg_catalog.=) relation);
end;
$$;
