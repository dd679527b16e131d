-- Returns whether a table is in optional mode or has lost that mode, or a schema's future tables get it.
create or replace function fencegate.has_optional_tables() returns boolean
    language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off
as $$
begin
    if exists (select from fencegate.optional_schema s join pg_namespace n on n.nspname = s.name)
       or exists (select from pg_trigger t
                   where t.tgargs = (select fencegate.trigger_arguments(null, null, 'optional'))) then
        return true;
    -- The next query takes long to plan.
    elsif not exists (select from fencegate.protected_table p where p.mode = 'optional') then
        return false;
    end if;
    return exists (select from fencegate.protections() p where p.mode = 'optional');
end;
$$;
