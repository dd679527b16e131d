-- Part of fencegate.row_condition: returns whether this is the first row with this key. The key is a hash
-- of the row's fence and of fencegate.statement_seed. So fencegate.check_row runs once for each fence that
-- a statement writes, and the other rows cost a hash and a lookup.
--
-- The keys are kept in 64 settings of the transaction. A session can change those, but gains nothing: it
-- cannot foresee a key, and a key that is missing only repeats the check. For that reason old keys may drop
-- out.
--
-- As a function in SQL, Postgres would parse it again for each statement. It runs with the writer's search
-- path, so its names are qualified: `set search_path` would take longer than all the rest.
create or replace function fencegate.is_first_row(key bigint) returns boolean
    language plpgsql volatile
as $$
declare
    setting pg_catalog.text := pg_catalog.concat('fencegate.rows_', key operator(pg_catalog.&) 63);
    keys pg_catalog.text := pg_catalog.current_setting(setting, true);
begin
    if pg_catalog.strpos(keys, key::pg_catalog.text collate pg_catalog."C") operator(pg_catalog.>) 0 then
        return false;
    end if;
    return pg_catalog.set_config(setting, pg_catalog.left(pg_catalog.concat(key, ' ', keys), 2000), true)
           is not null;
end;
$$;
