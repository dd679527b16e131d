-- Removes the protection of a table, of its partitions and of tables that inherit from it. For the table's owner.
-- A table in optional mode, or in a schema of `protect --all-tables`, stays unprotected until
-- fencegate.protect.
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
    perform fencegate.remember_exemption(n.nspname, c.relname)
       from pg_class c join pg_namespace n on n.oid = c.relnamespace
      where c.oid = target and c.relkind in ('r', 'p') and pg_has_role(c.relowner, 'usage')
        and (n.nspname in (select s.name from fencegate.optional_schema s)
             or (fencegate.protection_of(target)).is_optional);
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
