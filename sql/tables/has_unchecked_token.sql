-- Only for outdated triggers in optional mode, until fencegate.renew_protections has replaced them.
-- Returns whether fencegate.admit_tokens has yet to admit a token of this transaction.
create or replace function fencegate.has_unchecked_token() returns boolean
    language plpgsql volatile
as $$
begin
    return ((coalesce(pg_catalog.current_setting('fencegate.token', true), '') operator(pg_catalog.||) ' ')
            operator(pg_catalog.=) pg_catalog.current_setting('fencegate.checked_tokens', true)) is not true;
end;
$$;
