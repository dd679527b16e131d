-- Replaces the triggers of earlier versions on the tables that this role owns, and warns of the others.
-- `migrate` calls it. Not in a transaction block, unless `timeout` is zero:
--
--   call fencegate.renew_protections();
--
-- It tries again until the timeout while other transactions use a table. Each lock is awaited for less than
-- deadlock_timeout, so that Postgres ends no job's transaction, and writers queue for a moment only.
create or replace procedure fencegate.renew_protections(timeout interval default '10 s')
    language plpgsql
as $$
declare
    give_up timestamptz := clock_timestamp() + timeout;
    present text := current_setting('lock_timeout');
    old record;
    problem text;
    is_busy boolean;
begin
    for old in
        select o.*, o.relation::text as name, c.relowner::regrole as owner
          from fencegate.outdated_protections() o join pg_catalog.pg_class c on c.oid = o.relation
    loop
        loop
            problem := null;
            is_busy := false;
            begin
                perform set_config('lock_timeout', case when timeout > '0' then '400ms' else '1ms' end, true);
                perform fencegate.create_triggers(old.relation, old.fence, old.fence_column, old.mode, old.operations);
                perform set_config('lock_timeout', present, true);
            exception
                when lock_not_available or deadlock_detected then
                    is_busy := true;
                    problem := 'other transactions use it';
                when sqlstate 'ZF003' then
                    problem := 'its schema is protected, so this needs the token of the schema''s fence';
                when insufficient_privilege or undefined_column then
                    problem := sqlerrm;
            end;
            exit when timeout <= '0';
            commit;
            exit when not is_busy or clock_timestamp() > give_up;
            perform pg_sleep(0.1);
        end loop;
        if problem is not null then
            raise warning '% keeps the triggers of an earlier version, which stale writes can get past: %. '
                          'As %, run: call fencegate.renew_protections()', old.name, problem, old.owner;
        end if;
    end loop;
end;
$$;
