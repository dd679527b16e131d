-- Returns a number that changes with a table's own triggers, defaults and rules. It is volatile for the same
-- reason as fencegate.has_definition, and cheap enough for a statement that is planned in each request.
create or replace function fencegate.code_version(relation oid) returns bigint
    language plpgsql volatile
as $$
begin
    return coalesce(pg_catalog.sum(xmin::text::bigint), 0)
      from (select xmin from pg_catalog.pg_trigger where tgrelid = relation
             union all select xmin from pg_catalog.pg_attrdef where adrelid = relation
             union all select xmin from pg_catalog.pg_rewrite where ev_class = relation) code;
end;
$$;

-- fencegate.code_version when Postgres plans the statement. It is declared immutable, although it is not.
create or replace function fencegate.planned_code_version(relation oid) returns bigint
    language plpgsql immutable
as $$
begin
    return fencegate.code_version(relation);
end;
$$;
