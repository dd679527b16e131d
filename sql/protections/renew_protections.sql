-- Replaces the triggers of earlier versions, and those of a copy, on the tables that this role owns, and
-- warns of the others. `migrate` calls it. Not in a transaction block, unless `timeout` is zero:
--
--   call fencegate.renew_protections();
--
-- It tries again until the timeout while other transactions use a table. Writers queue behind each attempt:
-- see fencegate.longest_lock_wait. With a timeout of zero, all tables stay locked until the caller commits,
-- so it then leaves out the fencegate.slow_protections, which are safe.
create or replace procedure fencegate.renew_protections(timeout interval default '10 s')
    language plpgsql
as $$
declare
    give_up timestamptz := clock_timestamp() + timeout;
    present text := current_setting('lock_timeout');
    patience text := case when timeout > '0' then extract(epoch from fencegate.longest_lock_wait()) || 's'
                          else '1ms' end;
    old record;
    problem text;
    is_busy boolean;
begin
    for old in
        select distinct on (o.relation) o.*, o.relation::text as name, c.relowner::regrole as owner
          from (select *, 'of a copy, which replicated writes can get past' as kind
                  from fencegate.copied_protections()
                union all
                select *, 'of an earlier version, which stale writes can get past'
                  from fencegate.outdated_protections()
                union all
                select *, 'of an earlier version, which write many rows more slowly'
                  from fencegate.slow_protections() where timeout > '0') o
          join pg_catalog.pg_class c on c.oid = o.relation
         order by o.relation, o.kind
    loop
        loop
            problem := null;
            is_busy := false;
            begin
                perform set_config('lock_timeout', patience, true);
                perform fencegate.create_triggers(old.relation, old.fence, old.fence_column, old.mode, old.operations);
                perform set_config('lock_timeout', present, true);
            exception
                when lock_not_available or deadlock_detected then
                    is_busy := true;
                    problem := 'other transactions use it';
                when sqlstate 'ZF003' then
                    problem := 'its schema is protected, so this needs the token of the schema''s fence';
                when insufficient_privilege or undefined_column or wrong_object_type then
                    problem := sqlerrm;
            end;
            exit when timeout <= '0';
            commit;
            exit when not is_busy or clock_timestamp() > give_up;
            perform pg_sleep(0.5);
        end loop;
        if problem is not null then
            raise warning '% keeps the triggers %: %. As %, run: call fencegate.renew_protections()',
                old.name, old.kind, problem, old.owner;
        end if;
    end loop;
end;
$$;
