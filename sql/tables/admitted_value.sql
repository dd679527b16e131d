-- The shortcut for a table with a fence column: see fencegate.row_condition. If the newest token may write,
-- returns the value that this column has in the rows of the token's fence. It is the inverse of
-- fencegate.row_fence.
--
-- It returns null if the trigger's condition reads a column that has another name by now, so that
-- fencegate.check_row refuses the write. The condition cannot simply pass the column's number: a restore
-- renumbers the columns, but leaves the condition's constants as they are.
create or replace function fencegate.admitted_value(
    relation regclass, trigger text, fence_column text, prefix text
) returns text
    language plpgsql immutable security definer set search_path = pg_catalog, pg_temp
    set enable_seqscan = off
as $$
declare
    fence text;
    hash bytea;
begin
    select t.name, t.holder into fence, hash
      from fencegate.current_token t where t.holder = fencegate.newest_hash();
    return case when found and fence ^@ prefix
                 and fencegate.condition_column(relation, trigger) = fence_column
                 and fencegate.admits(fence, hash)
                then nullif(substr(fence, length(prefix) + 1), '') end;
end;
$$;
