-- Removes the protection of a table, of its partitions and of tables that inherit from it. For the table's owner.
-- A table in optional mode, or in a schema of `protect --all-tables`, stays unprotected until
-- fencegate.protect.
--
-- For thousands of partitions, one transaction may lack room for the locks: see fencegate.drop_trigger_batch.
create or replace function fencegate.unprotect(target regclass) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
as $$
declare
    part regclass;
    trigger name;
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
    perform fencegate.lock_for_removal(array(
        select d.relation from fencegate.descendants(target) d
         where exists (select from fencegate.own_triggers(d.relation))
           and (select pg_has_role(c.relowner, 'usage') from pg_class c where c.oid = d.relation)
         order by d.level));
    for part in select d.relation from fencegate.descendants(target) d loop
        for trigger in select t.tgname from fencegate.own_triggers(part) t loop
            execute format('drop trigger %I on %s', trigger, part);
        end loop;
        perform fencegate.remember_protection(part, null, null, null, null);
    end loop;
end;
$$;
