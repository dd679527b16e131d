-- Returns whether a child table stays as it is when its parent gets optional mode. That mode replaces only
-- what the parent has passed on: triggers with the parent's `former` arguments.
create or replace function fencegate.keeps_protection(child regclass, former bytea) returns boolean
    language plpgsql stable set search_path = pg_catalog, pg_temp
as $$
begin
    return ((fencegate.protection_of(child)).arguments <> coalesce(former, '')) is true
        or fencegate.is_exempt(child);
end;
$$;
