-- The condition of the row triggers in optional mode: returns whether fencegate.check_tokens has yet to admit
-- a token of this transaction. Its names are qualified for the same reason as in fencegate.is_first_row.
create or replace function fencegate.has_unchecked_token() returns boolean
    language plpgsql volatile
as $$
begin
    return ((coalesce(pg_catalog.current_setting('fencegate.token', true), '') operator(pg_catalog.||) ' ')
            operator(pg_catalog.=) pg_catalog.current_setting('fencegate.checked_tokens', true)) is not true;
end;
$$;
