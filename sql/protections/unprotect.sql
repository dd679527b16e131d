-- Removes the protection of a table, of its partitions and of tables that inherit from it. For the table's owner.
create or replace function fencegate.unprotect(target regclass) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    part record;
begin
    if exists (select from pg_class c where c.oid = target and c.relispartition) then
        raise exception '% is a partition', target
            using errcode = 'wrong_object_type', hint = 'Unprotect the partitioned table, and with it all partitions.';
    end if;
    for part in
        with recursive tree (id) as (
            select target::oid union select i.inhrelid from pg_inherits i join tree on i.inhparent = tree.id)
        select tree.id::regclass as name, t.tgname
          from tree left join fencegate.own_triggers(tree.id) t on true
    loop
        if part.tgname is not null then
            -- TimescaleDB drops the triggers of chunks together with those of their hypertable.
            execute format('drop trigger if exists %I on %s', part.tgname, part.name);
        end if;
        perform fencegate.remember_protection(part.name, null, null, null, null);
    end loop;
end;
$$;
