-- Returns the condition of the row trigger with this name, for one event. The other arguments are those of
-- fencegate.wanted_triggers. Keep the condition short: Postgres reads it again for each statement.
--
-- A call of PL/pgSQL for each row would halve the speed of a bulk write. So the condition begins with a
-- shortcut: functions that are declared immutable, although they are not. Postgres calls them at a
-- statement's first row, and treats their results as constants for its other rows.
--
--   one fence        fencegate.admitted_at
--   a fence column   fencegate.admitted_values, for the rows that have one of them before and after the write
--   optional mode    fencegate.nothing_to_check_at, and only if that is null, fencegate.tokens_admitted_at
--   report mode      none, because it takes no locks
--
-- No shortcut can admit a stale write:
-- 1. It spares a token the trigger only if fencegate.admits or fencegate.admitted_fences has accepted that
--    token. It refuses nothing by itself: in every other case, the trigger fires and decides.
-- 2. Both hold the token's lock until the transaction ends, or rolls back to an earlier
--    savepoint. Either also ends the statement, and a rollback undoes its rows.
-- 3. Postgres keeps the constants with one execution of a statement, and never with its plan. So a prepared
--    statement, or a loop in a procedure, calls the functions again each time.
-- 4. If Postgres ever kept them longer, the next statement of the client would still fire the trigger,
--    because the condition compares the time of the call with statement_timestamp(). That time does not
--    advance within a procedure, so the tests check step 3 on each version of Postgres.
create or replace function fencegate.row_condition(
    relation regclass, trigger name, event text, fence text, fence_column name, mode text
) returns text
    language plpgsql stable set search_path = pg_catalog, pg_temp
as $$
declare
    -- In the column's own collation, two names may count as one.
    old_value constant text := 'old.' || quote_ident(fence_column) || '::text collate "C"';
    new_value constant text := 'new.' || quote_ident(fence_column) || '::text collate "C"';
    row_values text[] := case when fence_column is null then '{}'
                              when event = 'insert' then array[new_value]
                              when event = 'delete' then array[old_value]
                              else array[new_value, old_value] end;
    value text;
    key text := 'fencegate.statement_seed()';
    shortcut text;
begin
    if mode = 'optional' then
        return 'coalesce(fencegate.nothing_to_check_at(), fencegate.tokens_admitted_at()) '
               'is distinct from statement_timestamp()';
    elsif mode = 'enforce' and fence_column is null then
        shortcut := format('fencegate.admitted_at(%L) is distinct from statement_timestamp()', fence);
    elsif mode = 'enforce' then
        shortcut := format('(%s) is not true', concat_ws(' and ',
            format('%s = any (fencegate.admitted_values(%L, %L, %L, %L))',
                   row_values[1], relation, trigger, fence_column, coalesce(fence, '')),
            row_values[1] || ' = ' || row_values[2],
            'fencegate.evaluated_at() = statement_timestamp()'));
    end if;
    -- Of the other rows, the trigger fires for the first one of each fence.
    foreach value in array row_values loop
        key := format('hashtextextended(coalesce(%s, ''''), %s)', value, key);
    end loop;
    return concat_ws(' and ', shortcut, format('fencegate.is_first_row(%s)', key));
end;
$$;
