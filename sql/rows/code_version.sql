-- Returns the present fencegate.catalog_version of a table, or of types and functions. A plain write compares it
-- with the version for which the gateway has proved it plain.
--
-- It is volatile, so that it reads the catalog with a new snapshot: the statement's own may be older than a
-- migration for whose lock it has waited.
create or replace function fencegate.code_version(
    relation oid, types oid[] default '{}', functions oid[] default '{}'
) returns bigint language plpgsql volatile
as $$
begin
    return fencegate.catalog_version(pg_catalog.array_remove(array[relation], null), types, functions);
end;
$$;

-- fencegate.code_version when Postgres plans the statement, at no cost for its executions. It is declared
-- immutable, although it is not. Postgres plans a statement again after each change of the table that it
-- writes, but not after a change of that table's types and trigger functions.
create or replace function fencegate.planned_code_version(relation oid) returns bigint
    language plpgsql immutable
as $$
begin
    return fencegate.code_version(relation);
end;
$$;
