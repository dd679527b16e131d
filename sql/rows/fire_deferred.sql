-- Runs these deferrable constraints and triggers of a table now, unless that could give another result than at
-- the commit. The gateway calls it to read a row as the table's own trigger leaves it, and to find the row of a
-- bulk write that a constraint rejects. Each name has the form `schema.name`.
--
-- `set constraints ... immediate` lets a trigger overtake those that were queued before it. It also makes it run
-- in the middle of another trigger that writes its table, where it sees half of that work. So constraints run
-- early only if no trigger can be waiting, and a trigger only if it is the only one.
--
-- The triggers inherit this procedure's settings, so it must not have any.
create or replace procedure fencegate.fire_deferred(names text[])
    language plpgsql
as $$
declare
    triggers bigint;
    trigger_names text[];
    is_initially_deferred boolean;
begin
    -- A trigger can be waiting if the transaction has written its table. A name stands for all constraints of
    -- that name in the schema, and each partition has a copy of its parent's trigger.
    select pg_catalog.count(distinct (k.conname, coalesce(pg_catalog.pg_partition_root(k.conrelid), k.conrelid))),
           pg_catalog.array_agg(distinct name) filter (where name = any (names)),
           pg_catalog.bool_and(k.condeferred)
      into triggers, trigger_names, is_initially_deferred
      from pg_catalog.pg_constraint k, pg_catalog.format('%s.%I', k.connamespace::regnamespace, k.conname) name
     where k.condeferrable and (k.conname, k.connamespace) in (
               select w.conname, w.connamespace
                 from pg_catalog.pg_locks l join pg_catalog.pg_constraint w on w.conrelid = l.relation
                where l.pid = pg_catalog.pg_backend_pid() and l.mode = 'RowExclusiveLock'
                  and w.contype = 't' and w.condeferrable);
    if triggers = 0 then
        execute 'set constraints ' || pg_catalog.array_to_string(names, ', ') || ' immediate';
    elsif triggers = 1 and trigger_names is not null then
        execute 'set constraints ' || pg_catalog.array_to_string(trigger_names, ', ') || ' immediate';
        -- It may have queued other triggers, which write its table at the commit.
        if is_initially_deferred then
            execute 'set constraints ' || pg_catalog.array_to_string(trigger_names, ', ') || ' deferred';
        end if;
    end if;
end;
$$;
