-- Returns whether fencegate.definition_hash still has this result. It is volatile, so that it reads the catalog
-- with a new snapshot: the statement's own may be older than a migration for whose lock it has waited.
create or replace function fencegate.has_definition(relations oid[], types oid[], functions oid[], hash bigint)
    returns boolean
    language plpgsql volatile
as $$
begin
    return fencegate.definition_hash(relations, types, functions) = hash;
end;
$$;

-- fencegate.has_definition when Postgres plans the statement, at no cost for its executions. It is declared
-- immutable, although it is not. Postgres plans a statement again after each change of the table that it
-- writes, but not after a change of that table's types and trigger functions.
create or replace function fencegate.was_planned_with(relations oid[], types oid[], functions oid[], hash bigint)
    returns boolean
    language plpgsql immutable
as $$
begin
    return fencegate.has_definition(relations, types, functions, hash);
end;
$$;
