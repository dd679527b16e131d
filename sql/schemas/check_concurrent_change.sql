-- Event trigger of protected schemas, before `drop index concurrently`, `create index concurrently` and `detach partition concurrently`. These
-- commands commit in between, so an error behind them comes too late. Postgres does not tell yet what they change: only their text does.
--
-- It runs with the search path and the rights of the client, by which the command finds its table or index, too. So all functions are
-- qualified, and there are no operators.
create or replace function fencegate.check_concurrent_change() returns event_trigger
    language plpgsql volatile
as $$
declare
    command pg_catalog.text := pg_catalog.regexp_replace(pg_catalog.current_query(), '/\*.*?\*/|--[^\n]*', ' ', 'g');
    changed pg_catalog.text := pg_catalog.substring(command, '(?ix)
        ^\s* (?: drop \s+ index \s+ concurrently \s+ (?: if \s+ exists \s+ )?
               | create \s+ (?: unique \s+ )? index \s+ concurrently \s* (?: (?: if \s+ not \s+ exists \s* )? (?: "(?:[^"]|"")+" | [^\s"]+ ) \s* )?
                 \m on \M \s* (?: only \M \s* )?
               | alter \s+ table \s+ (?: if \s+ exists \s+ )? (?: only \M \s* )? (?= .* \m detach \s+ partition \M .* \m concurrently \M ) )
        ( (?: "(?:[^"]|"")+" | [[:alpha:]_] [[:alnum:]_$]* ) (?: \s* \. \s* (?: "(?:[^"]|"")+" | [[:alpha:]_] [[:alnum:]_$]* ) )* )');
    -- As in fencegate.check_write.
    is_done pg_catalog.bool;
begin
    if pg_catalog.has_schema_privilege('fencegate', 'usage') then
        is_done := fencegate.check_concurrently_changed(pg_catalog.to_regclass(changed)) is null;
    end if;
end;
$$;
