-- Runs a statement of the gateway that reads a written row again, and returns its only value. If the statement
-- executes a prepared one that this session lacks, `preparation` runs first. So the session plans it only once,
-- although the gateway sends it as text, and cannot know the session behind a pooler. `parameter` is the
-- statement's $1.
--
-- The gateway calls this in a cursor, which has the snapshot of its declaration. A volatile function takes a new
-- one, and so sees what deferred triggers have written since.
create or replace function fencegate.reread(statement text, preparation text, parameter text) returns text
    language plpgsql volatile
as $$
declare
    value text;
begin
    begin
        execute statement into value using parameter;
    exception when invalid_sql_statement_name then
        execute preparation;
        execute statement into value;
    end;
    return value;
end;
$$;
