-- The second shortcut of optional mode: see fencegate.row_condition. Returns the start of this statement if
-- all tokens of the transaction may write, and otherwise null.
create or replace function fencegate.tokens_admitted_at() returns timestamptz
    language plpgsql immutable security definer set search_path = pg_catalog, pg_temp
as $$
begin
    return case when fencegate.admit_tokens() = '{}' then statement_timestamp() end;
end;
$$;
