-- Like fencegate.reread, but returns null if the query fails, for example because a function of the request has
-- changed the role or a setting.
create or replace function fencegate.try_reread(query text) returns text
    language plpgsql volatile
as $$
declare
    value text;
begin
    execute query into value;
    return value;
exception when others then
    return null;
end;
$$;
