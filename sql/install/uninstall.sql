-- Beside the signature without `force`, calls would be ambiguous.
do $$ begin
    if to_regprocedure('fencegate.uninstall(boolean)') is not null then
        drop procedure fencegate.uninstall(boolean);
    end if;
end $$;

-- Removes fencegate from this database: first the protections, then its objects and its schema. It fails
-- while a lease is held. With `force`, it reports those leases and ends them. For a superuser, or the owner
-- of the schema and of the protected tables. Not in a transaction block:
--
--   call fencegate.uninstall();
--
-- Each table is unprotected in transactions of its own. To hold several tables at once would deadlock with the jobs. Each lock is awaited for
-- less than deadlock_timeout, so that Postgres ends no job's transaction, and a table's writers queue for a moment only.
create or replace procedure fencegate.uninstall(
    delete_records boolean default false, force boolean default false
)
    language plpgsql
as $$
declare
    tables regclass[] := array(
        select distinct coalesce(pg_partition_root(t.tgrelid), t.tgrelid)::regclass from pg_trigger t
         where t.tgfoid in ('fencegate.check_row()'::regprocedure, 'fencegate.check_statement()'::regprocedure));
    -- Null: the schema itself, at the end.
    target regclass;
    foreign_object text;
    moves text;
    drops text;
    records bigint;
    held text[];
    lease record;
    give_up timestamptz;
    is_blocked boolean := false;
    has_more boolean;
    -- What has lost its protection: including this transaction, and as of the last commit.
    unprotected text[];
    committed text[];
begin
    select o.name into foreign_object
      from (select 'the schema fencegate' as name, n.nspowner as owner from pg_namespace n where n.nspname = 'fencegate'
            union all select 'the table ' || c.oid::regclass, c.relowner from pg_class c where c.oid = any (tables)
            union all select 'the event trigger ' || t.evtname, t.evtowner from pg_event_trigger t
                       where t.evtfoid = 'fencegate.check_schema_change()'::regprocedure) o
     where not pg_has_role(o.owner, 'usage') limit 1;
    if found then
        raise exception '% belongs to another role: nothing was removed', foreign_object
            using errcode = 'insufficient_privilege', hint = 'Call it as a superuser, or as a member of the owners.';
    end if;
    select string_agg(o.kind || ' ' || o.identity, ', ' order by o.identity),
           string_agg(format('alter %s %s set schema public;', o.kind, o.identity), ' ' order by o.identity)
      into foreign_object, moves
      from fencegate.schema_objects() o where not o.is_own;
    if foreign_object is not null then
        raise exception 'nothing was removed, because the schema fencegate contains objects of yours: %',
            foreign_object
            using errcode = 'dependent_objects_still_exist',
                  hint = 'Move them, then uninstall again: ' || moves;
    end if;
    -- Dropping fencegate's objects would take them along.
    select string_agg(distinct pg_describe_object(d.classid, d.objid, d.objsubid), ', ') into foreign_object
      from pg_depend d
     where d.deptype = 'n' and d.refobjid >= 16384
       and (pg_identify_object(d.refclassid, d.refobjid, 0)).schema = 'fencegate'
       and (pg_identify_object_as_address(d.classid, d.objid, 0)).object_names[1] is distinct from 'fencegate'
       and (pg_identify_object(d.classid, d.objid, 0)).schema is distinct from 'fencegate'
       and (d.classid, d.objid) not in (
           select t.tableoid, t.oid from pg_trigger t join pg_proc p on p.oid = t.tgfoid
            where p.pronamespace = 'fencegate'::regnamespace
           union all
           select t.tableoid, t.oid from pg_event_trigger t);
    if foreign_object is not null then
        raise exception 'nothing was removed, because objects of yours use fencegate: %',
            replace(foreign_object, 'rule _RETURN on ', '')
            using errcode = 'dependent_objects_still_exist', hint = 'Drop or change them, then uninstall again.';
    end if;
    select count(*) into records from fencegate.record;
    if records > 0 and delete_records is not true then
        raise exception 'gateways have stored % records here: nothing was removed', records
            using errcode = 'dependent_objects_still_exist',
                  hint = 'Save the table fencegate.record if you need them. Then add --delete-records, '
                         'or in SQL: call fencegate.uninstall(delete_records => true)';
    end if;
    held := array(select format('"%s"', f.name) from fencegate.fences f where f.held order by f.name);
    if cardinality(held) > 0 and force is not true then
        raise exception 'nothing was removed, because these fences are held: %',
            array_to_string(held[:10], ', ')
                || coalesce(' and ' || nullif(cardinality(held[11:]), 0) || ' more', '')
            using errcode = 'object_in_use',
                  hint = 'Stop their holders. To end their leases anyway, add --force, or in SQL: '
                         'call fencegate.uninstall(force => true)';
    end if;
    for lease in select f.name, f.service, f.label, f.expires_at from fencegate.fences f where f.held order by f.name loop
        raise warning 'fence "%" is still held%, and its holder loses the lease', lease.name,
            coalesce(' by ' || nullif(lease.label, ''), ' by a lock in ' || nullif(lease.service, 'postgres'), '');
    end loop;

    -- They would refuse to drop the triggers of their tables.
    unprotected := array(select format('the schema %I', n.nspname)
                           from fencegate.protected_schema p join pg_namespace n on n.nspname = p.name);
    perform fencegate.unprotect_schema(n.oid) from fencegate.protected_schema p join pg_namespace n on n.nspname = p.name;

    foreach target in array tables || null::regclass loop
        give_up := clock_timestamp() + interval '30 s';
        loop
            begin
                if is_blocked then
                    perform pg_sleep(0.1);
                end if;
                perform set_config('lock_timeout', '400ms', true);
                has_more := false;
                if target is not null then
                    has_more := fencegate.drop_trigger_batch(target);
                    if not has_more then
                        perform fencegate.unprotect(target);
                    end if;
                    unprotected := array_remove(unprotected, target::text) || target::text;
                    give_up := clock_timestamp() + interval '30 s';
                else
                    -- Each of fencegate's transactions begins with this table.
                    lock table fencegate.current_token in access exclusive mode;
                    set local client_min_messages = warning;
                    select format(
                        'drop routine %s cascade; drop view if exists %s cascade; drop table %s cascade',
                        string_agg(o.identity, ', ') filter (where o.kind in ('function', 'procedure')),
                        string_agg(o.identity, ', ') filter (where o.kind = 'view'),
                        string_agg(o.identity, ', ') filter (where o.kind = 'table'))
                      into drops from fencegate.schema_objects() o where o.is_own;
                    execute drops;
                    -- Without cascade, so that it fails if an object has been created there since the check.
                    drop schema fencegate;
                end if;
                is_blocked := false;
            exception when others or query_canceled then
                -- lock_not_available and deadlock_detected
                is_blocked := sqlstate in ('55P03', '40P01');
                if not is_blocked or clock_timestamp() > give_up then
                    if cardinality(committed) > 0 then
                        raise warning 'uninstall has failed after it removed the protection of %. Uninstall '
                                      'again, or protect them again', array_to_string(committed, ', ');
                    end if;
                    if not is_blocked then
                        raise;
                    end if;
                    raise exception 'a transaction has used % for half a minute', coalesce('the table ' || target, 'fencegate')
                        using errcode = 'object_in_use', hint = 'Retry when that transaction has ended.';
                end if;
            end;
            commit;
            committed := unprotected;
            exit when not is_blocked and not has_more;
        end loop;
    end loop;
end;
$$;
