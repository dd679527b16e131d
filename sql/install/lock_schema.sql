-- Locks the views and tables that an upgrade changes, while jobs go on. Each transaction under a token keeps
-- current_token from being locked until it ends.
--
-- An attempt holds new transactions back until the open ones have ended, so a steady load cannot starve it.
-- Renewals wait, too, so it lasts for at most a third of the shortest lease. While a transaction is open that
-- has outlasted an attempt, the attempts are brief. The setting fencegate.max_pause replaces the time of an
-- attempt, for jobs whose transactions are longer.
do $$
declare
    -- In the order in which clients lock them. A table with a version is locked only for that migration: in
    -- later releases, `release` locks the waiters last. A gateway that waits for records gives way soon.
    relations regclass[] := array(
        select c.oid from pg_class c
          left join (values (1, 'idempotency_key', 20270101000100), (2, 'record', 20261228000101),
                            (3, 'waiter', 20261227000000), (4, 'current_token', null),
                            (5, 'ended_lease', 20261231000500), (6, 'rejection', 20261231000500),
                            (7, 'protected_table', 20270105000400)
                    ) t (place, name, version) on t.name = c.relname
         where c.relnamespace = 'fencegate'::regnamespace and (c.relkind = 'v' or t.name is not null)
           and c.oid::regclass::text in (select o.identity from fencegate.schema_objects() o where o.is_own)
           and not exists (select from fencegate.migration m where m.version = t.version)
         order by t.place nulls first, c.relname);
    brief constant interval := '200 ms';
    max_pause constant interval := nullif(current_setting('fencegate.max_pause', true), '');
    give_up timestamptz := clock_timestamp() + interval '1 min';
    present text := current_setting('lock_timeout');
    patience interval := brief;
    deadline timestamptz;
    -- The transactions that use the relations, those that did before the last attempt, and their sessions.
    transactions text[];
    earlier_transactions text[] := '{}';
    long_sessions text;
    relation regclass;
begin
    loop
        select coalesce(array_agg(l.virtualtransaction), '{}'),
               string_agg(distinct coalesce(l.pid::text, 'of a prepared transaction'), ', ')
                   filter (where l.virtualtransaction = any (earlier_transactions))
          into transactions, long_sessions
          from pg_locks l join pg_database d on d.oid = l.database and d.datname = current_database()
         where l.relation = any (relations) and l.pid is distinct from pg_backend_pid();
        earlier_transactions := transactions;
        if clock_timestamp() > give_up then
            raise exception 'nothing was changed: for a minute, %. %', coalesce(
                    'fencegate was in use, at last by a long transaction in session ' || long_sessions,
                    'transactions of several jobs overlapped, and did not all end within ' || patience),
                    'To let jobs wait for longer transactions, run `fencegate migrate --max-pause 10s`, '
                    'or `set fencegate.max_pause = ''10s''` before the script'
                using errcode = 'lock_not_available',
                      hint = 'Migrate again after their end, or while fewer jobs run: see pg_stat_activity.';
        end if;
        begin
            patience := brief;
            if long_sessions is null and max_pause is not null then
                patience := max_pause;
            elsif long_sessions is null then
                perform set_config('lock_timeout', '200ms', true);
                select greatest(brief, least(fencegate.longest_lock_wait(), min(t.ttl) / 3)) into patience
                  from fencegate.current_token t
                 where t.holder is not null and t.expires_at > clock_timestamp();
            end if;
            deadline := clock_timestamp() + patience;
            foreach relation in array relations loop
                perform set_config('lock_timeout', greatest(
                    1, ceil(extract(epoch from deadline - clock_timestamp()) * 1000))::text, true);
                -- For a view, `lock table` would lock the tables under it, too.
                execute format(case (select c.relkind from pg_class c where c.oid = relation)
                               when 'v' then 'alter view %s reset (check_option)' else 'lock table %s' end,
                               relation);
            end loop;
            perform set_config('lock_timeout', present, true);
            return;
        exception when lock_not_available or deadlock_detected then
            -- Jobs catch up. At random, so that the attempts do not keep step with their transactions.
            perform pg_sleep_for(patience * (1 + random()));
        end;
    end loop;
end;
$$;
