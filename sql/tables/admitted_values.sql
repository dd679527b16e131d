-- The shortcut for a table with a fence column: see fencegate.row_condition. If the newest token may write,
-- returns the value that this column has in the rows of the token's fence. It is the inverse of
-- fencegate.row_fence. In a batch of the gateway, it returns the value of each token that may write.
--
-- It returns no value if the trigger's condition reads a column that has another name by now, so that
-- fencegate.check_row refuses the write. The condition cannot simply pass the column's number: a restore
-- renumbers the columns, but leaves the condition's constants as they are.
create or replace function fencegate.admitted_values(
    relation regclass, trigger text, fence_column text, prefix text
) returns text[]
    language plpgsql immutable security definer set search_path = pg_catalog, pg_temp
    set enable_seqscan = off set plan_cache_mode = force_generic_plan
as $$
declare
    fence text;
    hash bytea;
begin
    -- The setting decides only how many tokens are checked. A lock of a thousand fences needs just one.
    if current_setting('fencegate.batch', true) = 'on' then
        return array(
            select nullif(substr(admitted, length(prefix) + 1), '')
              from unnest(fencegate.admitted_fences(array(
                       select fencegate.token_hash(token)
                         from string_to_table(current_setting('fencegate.token', true), ' ') token))) admitted
             where admitted ^@ prefix and (select fence_column = fencegate.condition_column(relation, trigger)));
    end if;
    select t.name, t.holder into fence, hash
      from fencegate.current_token t where t.holder = fencegate.newest_hash();
    return case when found and fence ^@ prefix
                 and fencegate.condition_column(relation, trigger) = fence_column
                 and fencegate.admits(fence, hash)
                then array[nullif(substr(fence, length(prefix) + 1), '')] end;
end;
$$;
