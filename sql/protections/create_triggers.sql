-- Gives a table and its partitions the triggers of fencegate.wanted_triggers, and drops its other ones.
create or replace function fencegate.create_triggers(
    target regclass, fence text, fence_column name, mode text, operations text[]
) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    trigger record;
begin
    -- Nested, because each inner query needs its extension.
    if exists (select from pg_extension e where e.extname = 'citus') then
        if exists (select from pg_dist_partition p where p.logicalrelid = target and p.colocationid <> 0) then
            raise exception '% cannot be protected: Citus allows no triggers on its workers', target
                using errcode = 'wrong_object_type',
                      hint = 'Guard its writers: with a client, the gateway, or fencegate.enter.';
        end if;
    end if;
    if exists (select from pg_extension e where e.extname = 'timescaledb') then
        if exists (select from timescaledb_information.hypertables h
                    where format('%I.%I', h.hypertable_schema, h.hypertable_name) = target::text
                      and (h.num_chunks > 0 or h.compression_enabled)) then
            raise exception '% cannot be protected: TimescaleDB refuses the triggers once a hypertable has '
                            'chunks or a columnstore', target
                using errcode = 'wrong_object_type',
                      hint = 'Protect a hypertable while it is empty. Or guard its writers: with a client, '
                             'the gateway, or fencegate.enter.';
        end if;
    end if;
    perform fencegate.lock_for_protection(target, fence, fence_column, mode, operations);
    if not exists (select from pg_class c where c.oid = target) then
        raise exception 'the table cannot be protected: it has just been dropped'
            using errcode = 'wrong_object_type', hint = 'If it was created again, protect the new one.';
    end if;
    for trigger in select * from fencegate.trigger_changes(target, fence, fence_column, mode, operations) loop
        if trigger.definition is null then
            execute format('drop trigger %I on %s', trigger.name, trigger.relation);
        else
            execute trigger.definition;
            -- Also for logical replication, and whatever session_replication_role says.
            execute format('alter table %s enable always trigger %I', trigger.relation, trigger.name);
        end if;
    end loop;
end;
$$;
