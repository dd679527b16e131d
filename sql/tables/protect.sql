-- Protects a table: nothing writes to it without the current token of its fence. The fence is one for the whole table, or the one that a
-- column names in each row. Call it again to change any of this, or to reach tables that inherit from the table since. For its owner.
--
--   mode => 'report'           lets every write pass, and stores those that it would have refused: fencegate.rejection
--   operations => 'update, delete'   leaves inserts free: any client may add a job, and only its current worker may finish it
--
-- It locks the table against writers for a moment: set lock_timeout first on a busy one.
create or replace function fencegate.protect(
    target regclass, fence text default null, fence_column name default null, mode text default 'enforce',
    operations text default 'insert, update, delete'
) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    relation pg_class;
    is_checked_by_statement boolean;
    has_subpartitions boolean;
    guarded text[] := regexp_split_to_array(lower(btrim(operations)), '\s*,\s*');
    events text;
    arguments text;
    part record;
    event text;
    checked_before text[];
    role record;
begin
    select c.* into relation from pg_class c where c.oid = target;
    if relation.relkind is null or relation.relkind not in ('r', 'p') then
        raise exception '% cannot be protected: it is not a table', coalesce(target::text, 'null')
            using errcode = 'wrong_object_type', hint = 'For a view, protect the tables under it.';
    elsif relation.relnamespace = 'fencegate'::regnamespace then
        raise exception '% is one of fencegate''s own tables', target
            using errcode = 'wrong_object_type', hint = 'Protect your own tables.';
    elsif relation.relispartition then
        raise exception '% is a partition', target
            using errcode = 'wrong_object_type', hint = 'Protect the partitioned table, and with it all partitions.';
    elsif not pg_has_role(relation.relowner, 'usage') then
        raise exception 'only the owner of % may protect it', target using errcode = 'insufficient_privilege';
    elsif mode is null or mode not in ('enforce', 'report') then
        raise exception 'there is no mode "%"', mode
            using errcode = 'invalid_parameter_value', hint = 'The modes are enforce and report.';
    elsif guarded is null or not guarded <@ array['insert', 'update', 'delete'] then
        raise exception 'operations => "%" names something else', operations
            using errcode = 'invalid_parameter_value', hint = 'Name one or more of insert, update and delete: operations => ''update, delete''';
    elsif num_nulls(fence, fence_column) <> 1 then
        raise exception 'a table is protected by one fence, or by one column'
            using errcode = 'invalid_parameter_value', hint = 'Give either fence => or fence_column =>.';
    elsif relation.relkind = 'p' and 'update' = any (guarded) and 'delete' <> all (guarded) then
        raise exception '% is partitioned, so its updates are protected together with its deletes', target
            using errcode = 'invalid_parameter_value',
                  hint = 'To Postgres, an update that moves a row to another partition is a delete. Pass operations => ''update, delete''';
    elsif fence_column is not null and not fencegate.is_fence_column(target, fence_column) then
        raise exception '% has no column "%" that can name a fence', target, fence_column
            using errcode = 'undefined_column', hint = 'The column must be text, varchar, uuid or an integer, and not virtual.';
    elsif fence is not null then
        perform fencegate.require_fence_name(fence);
    end if;
    arguments := case when fence is null then format('%L, %L, %L', 'fence_column', fence_column, mode)
                      else format('%L, %L, %L', 'fence', fence, mode) end;
    events := array_to_string(guarded, ' or ');

    -- Statement triggers check all rows at once. They do not see the rows of statements on a table that this one inherits from, and their tables of
    -- changed rows cannot have rows of foreign tables. There, each row is checked.
    is_checked_by_statement := not exists (select from pg_inherits i where i.inhrelid = target)
        -- An update that moves a row to another partition is a delete and an insert, which only triggers for rows tell.
        and (relation.relkind = 'r' or 'update' = any (guarded))
        and (fence is not null or not exists (
        select from pg_partition_tree(target) p join pg_class c on c.oid = p.relid where c.relkind = 'f'));

    has_subpartitions := exists (select from pg_partition_tree(target) p where p.level = 1 and not p.isleaf);

    -- Triggers of the last call, and of a partition that was protected before it became one.
    for part in
        select t.tgname, t.tgrelid::regclass as name, t.tgrelid <> target and t.tgname in ('fencegate_row', 'fencegate_partition') as was_protected
          from pg_trigger t
         where t.tgrelid in (select target union all select p.relid from pg_partition_tree(target) p) and t.tgparentid = 0
           and case when t.tgname in ('fencegate_row', 'fencegate_partition') then t.tgrelid <> target
                    when t.tgfoid = 'fencegate.check_rows()'::regprocedure
                    then fence is not null or not is_checked_by_statement or substr(t.tgname, 11) <> all (guarded) end
    loop
        execute format('drop trigger %I on %s', part.tgname, part.name);
        if part.was_protected then
            perform fencegate.remember_protection(part.name, null, null, null, null);
        end if;
    end loop;

    -- Partitions inherit the row triggers, also those to come, which have no statement triggers yet. Where there are some, the first row trigger is left
    -- to logical replication, and the second one to statements on a parent that the table got later. If partitions have partitions, those to come inherit
    -- that, too, and the second one checks all rows until the next call.
    execute format('create or replace trigger fencegate_row after %s on %s for each row execute function fencegate.check_row(%s)',
                   events, target, arguments);
    execute format('alter table %s enable always trigger fencegate_row', target);
    execute format('create or replace trigger fencegate_partition after %s on %s for each row when (%s)
                       execute function fencegate.check_row(%s)',
                   events || case when 'update' = any (guarded) and 'delete' <> all (guarded) then ' or delete' else '' end,
                   target, format(case when fence is null then 'fencegate.has_parent(%L)' else 'pg_partition_root(%1$L) <> %1$L::regclass' end
                                  || case when has_subpartitions then ' or fencegate.has_new_partition(%1$L)' else '' end, target), arguments);
    for part in
        select target as name, relation.relkind, 0 as level
        union all select p.relid, c.relkind, p.level from pg_partition_tree(target) p join pg_class c on c.oid = p.relid where p.level > 0
    loop
        -- Before PostgreSQL 16, foreign tables have no triggers for truncate.
        checked_before := case when part.relkind = 'f' and current_setting('server_version_num')::int < 160000 then '{}' else array['truncate'] end
                          || case when fence is null then '{}' else guarded end;
        if checked_before <> '{}' then
            execute format('create or replace trigger fencegate_statement before %s on %s
                               for each statement execute function fencegate.check_statement(%s)',
                           array_to_string(checked_before, ' or '), part.name, arguments);
            execute format('alter table only %s enable always trigger fencegate_statement', part.name);
        end if;
        if is_checked_by_statement then
            -- With their partitions: pg_dump restores a setting too early if it differs from that of a parent which is a partition itself.
            if part.relkind <> 'p' and part.level = 0 or part.level = 1 then
                execute format('alter table %s enable replica trigger fencegate_row', part.name);
            end if;
            foreach event in array case when fence is null then guarded else '{}' end loop
                execute format('create or replace trigger %I after %s on %s referencing %s for each statement execute function fencegate.check_rows(%s)',
                               'fencegate_' || event, event, part.name,
                               case event when 'insert' then 'new table as new_rows' when 'delete' then 'old table as old_rows'
                                          else 'old table as old_rows new table as new_rows' end, arguments);
                execute format('alter table only %s enable always trigger %I', part.name, 'fencegate_' || event);
            end loop;
        end if;
    end loop;

    if relation.relkind <> 'p' then
        for part in select i.inhrelid::regclass as name from pg_inherits i where i.inhparent = target loop
            perform fencegate.protect(part.name, fence, fence_column, mode, operations);
        end loop;
    end if;
    perform fencegate.remember_protection(target, fence, fence_column, mode, guarded);

    if fencegate.missing_grant() is not null and not exists (select from pg_inherits i where i.inhrelid = target) then
        raise warning 'a writer of % that stalls keeps jobs of other roles waiting', target using hint = fencegate.missing_grant();
    end if;
    for role in
        select distinct a.grantee from aclexplode(relation.relacl) a
         where a.privilege_type = 'TRIGGER' and a.grantee <> relation.relowner
    loop
        raise warning '% may replace the triggers that protect %', case when role.grantee = 0 then 'every role'
                                                                       else role.grantee::regrole::text end, target
            using hint = format('revoke trigger on %s from %s', target,
                                case when role.grantee = 0 then 'public' else role.grantee::regrole::text end);
    end loop;
end;
$$;
