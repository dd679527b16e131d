-- The shortcut for a table with one fence: see fencegate.row_condition. Returns the start of this statement
-- if a token of the transaction may write under the fence, and otherwise null.
create or replace function fencegate.admitted_at(fence text) returns timestamptz
    language plpgsql immutable security definer set search_path = pg_catalog, pg_temp
as $$
begin
    if fencegate.admits(fence, fencegate.newest_hash()) then
        return statement_timestamp();
    end if;
    return case when fencegate.newest_hash() is not null and fencegate.admits(fence, fencegate.token_hash(
                    fencegate.token_for(fence, current_setting('fencegate.token', true))))
                then statement_timestamp() end;
end;
$$;
