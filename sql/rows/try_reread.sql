-- Like fencegate.reread, but returns null if the statement fails, for example because a function of the request has
-- changed the role or a setting.
create or replace function fencegate.try_reread(statement text, preparation text, parameter text) returns text
    language plpgsql volatile
as $$
begin
    return fencegate.reread(statement, preparation, parameter);
exception when others then
    return null;
end;
$$;
