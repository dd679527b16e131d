-- Runs a query of the gateway that reads a written row again, and returns its only value. `set local` statements
-- may precede the query.
--
-- The gateway calls this in a cursor, which has the snapshot of its declaration. A volatile function takes a new
-- one, and so sees what deferred triggers have written since.
create or replace function fencegate.reread(query text) returns text
    language plpgsql volatile
as $$
declare
    value text;
begin
    execute query into value;
    return value;
end;
$$;
