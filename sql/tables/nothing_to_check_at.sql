-- The first shortcut of optional mode: see fencegate.row_condition. Returns the start of this statement if
-- the session has neither a token nor fencegate.login_hashes, or if fencegate.admit_tokens has admitted them
-- in this transaction. Otherwise it returns null.
--
-- This is all that a writer without a token pays for, so it has no `set` clause, and qualifies its names.
create or replace function fencegate.nothing_to_check_at() returns timestamptz
    language plpgsql immutable
as $$
begin
    if pg_catalog.current_setting('fencegate.token', true) operator(pg_catalog.<>) ''
       or pg_catalog.starts_with(pg_catalog.current_setting('application_name'), 'fencegate:') then
        return case when pg_catalog.concat(pg_catalog.current_setting('fencegate.token', true), ' ')
                         operator(pg_catalog.=) pg_catalog.current_setting('fencegate.checked_tokens', true)
                    then pg_catalog.statement_timestamp() end;
    end if;
    return pg_catalog.statement_timestamp();
end;
$$;
