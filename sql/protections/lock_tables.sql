-- Locks several tables, each in its mode, or none of them. lock_timeout is one deadline for all.
--
-- To hold one table while waiting for another can deadlock with a writer, and Postgres would abort that
-- writer once it has waited for deadlock_timeout. So only the first lock of an attempt is awaited for longer
-- than a part of that time. If a later table is busy, the attempt releases its locks, and the next one begins
-- with that table.
--
-- It skips dropped tables. It also skips those that `lock table` would reject, so that the statement which
-- changes them takes their lock, or has the better error.
create or replace function fencegate.lock_tables(tables regclass[], modes text[]) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    timeout constant text := current_setting('lock_timeout');
    -- Null if there is no timeout.
    give_up constant timestamptz := clock_timestamp() + nullif(timeout::interval, '0');
    patience constant interval := 0.4 * least(current_setting('deadlock_timeout')::interval, '1 s');
    attempt_end timestamptz;
    deadline timestamptz;
    wait_ms bigint;
    busy regclass;
    target regclass;
    mode text;
begin
    loop
        attempt_end := least(give_up, clock_timestamp() + patience);
        deadline := give_up;
        begin
            for target, mode in
                select t.id, t.mode from unnest(tables, modes) with ordinality t (id, mode, position)
                 where (select c.relkind in ('r', 'p') from pg_class c where c.oid = t.id)
                 order by t.id is distinct from busy, t.position
            loop
                continue when has_table_privilege(target, 'update, delete, truncate') is not true;
                wait_ms := ceil(extract(epoch from deadline - clock_timestamp()) * 1000);
                perform set_config('lock_timeout', greatest(wait_ms, 0)::text, true);
                execute format('lock table only %s in %s mode %s', target, mode,
                               case when wait_ms <= 0 then 'nowait' end);
                deadline := attempt_end;
            end loop;
            perform set_config('lock_timeout', timeout, true);
            return;
        exception
            when lock_not_available then
                if clock_timestamp() >= give_up then
                    raise;
                end if;
                busy := target;
                -- The writers that have queued catch up.
                perform pg_sleep_for(patience / 4);
            when undefined_table or invalid_schema_name then
                -- It was dropped or renamed during the wait.
                null;
        end;
    end loop;
end;
$$;
