-- Runs these deferrable constraints and triggers of a table now, unless that could give another result than at
-- the commit. The gateway calls it to read a row as the table's own trigger leaves it, and to find the row of a
-- bulk write that a constraint rejects. Each name has the form `schema.name`.
--
-- `set constraints ... immediate` lets a trigger overtake the triggers and checks that were queued before it. It
-- also makes it run in the middle of a trigger that writes its table, where it sees half of that work. So
-- constraints run early only if no trigger can be waiting, and a trigger only if nothing else can.
--
-- The triggers inherit this procedure's settings, so it must not have any.
create or replace procedure fencegate.fire_deferred(names text[])
    language plpgsql
as $$
declare
    waiting record;
begin
    -- A constraint can be waiting if the transaction has written a table that has one of its triggers. Its name
    -- stands for all constraints of that name in the schema. Each partition has a copy of its parent's.
    select pg_catalog.bool_or(own.contype = 't') as has_trigger,
           pg_catalog.count(distinct (k.conname, coalesce(pg_catalog.pg_partition_root(k.conrelid), k.conrelid))),
           pg_catalog.string_agg(distinct name, ', ') filter (where name = any (names)) as names,
           pg_catalog.bool_and(k.condeferred) as is_initially_deferred,
           -- Such a trigger would run in the middle of itself.
           pg_catalog.bool_or(t.tgtype & 4 = 4 and exists (
               select from pg_catalog.regexp_matches(p.prosrc, 'insert\s+into\s+(?:[^\s(]+\.)?"?([^\s"(]+)', 'gi') m
                where pg_catalog.lower(m[1] collate "C") = pg_catalog.lower(c.relname))) as fires_itself
      into waiting
      from pg_catalog.pg_locks l
      join pg_catalog.pg_class c on c.oid = l.relation
      join pg_catalog.pg_trigger t on t.tgrelid = c.oid and t.tgdeferrable
      join pg_catalog.pg_proc p on p.oid = t.tgfoid
      join pg_catalog.pg_constraint own on own.oid = t.tgconstraint
      join pg_catalog.pg_constraint k on (k.conname, k.connamespace) = (own.conname, own.connamespace),
           pg_catalog.format('%s.%I', k.connamespace::regnamespace, k.conname) name
     where l.pid = pg_catalog.pg_backend_pid() and l.mode = 'RowExclusiveLock';
    if waiting.has_trigger is not true then
        execute 'set constraints ' || pg_catalog.array_to_string(names, ', ') || ' immediate';
    elsif waiting.count = 1 and waiting.names is not null and not waiting.fires_itself then
        execute 'set constraints ' || waiting.names || ' immediate';
        -- It may have queued other triggers, which write its table at the commit.
        if waiting.is_initially_deferred then
            execute 'set constraints ' || waiting.names || ' deferred';
        end if;
    end if;
end;
$$;
