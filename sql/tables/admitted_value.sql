-- Only for outdated triggers, until fencegate.renew_protections has replaced them.
create or replace function fencegate.admitted_value(
    relation regclass, trigger text, fence_column text, prefix text
) returns text
    language plpgsql immutable security definer set search_path = pg_catalog, pg_temp
as $$
begin
    return (fencegate.admitted_values(relation, trigger, fence_column, prefix))[1];
end;
$$;
