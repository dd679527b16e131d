-- Only for the triggers of earlier versions, until fencegate.renew_protections has replaced them.
-- Returns whether a partition was added since the last fencegate.protect, so that statements on it have no triggers of their own. It is declared
-- immutable for the same reason as fencegate.has_parent. An old snapshot hides no partition: pg_partition_tree returns the present ones.
create or replace function fencegate.has_new_partition(relation regclass) returns boolean
    language plpgsql immutable
as $$
begin
    return exists (
        select from pg_catalog.pg_partition_tree(relation) p
         where p.isleaf and not exists (
            select from pg_catalog.pg_trigger t where t.tgrelid operator(pg_catalog.=) p.relid and t.tgname operator(pg_catalog.=) 'fencegate_statement'));
end;
$$;
