-- Updates the names of protected tables in fencegate.protected_table after a rename, and deletes the rows of dropped tables. If another table has
-- the old name now, the row stays as it is, and fencegate.broken_protections lists the table.
update fencegate.protected_table p set schema_name = n.nspname, table_name = c.relname
  from pg_class c join pg_namespace n on n.oid = c.relnamespace
 where c.oid = p.relation and to_regclass(format('%I.%I', p.schema_name, p.table_name)) is null
   -- After a restore another table may have its number.
   and exists (select from pg_trigger t where t.tgrelid = c.oid and t.tgname = 'fencegate_statement')
   and not exists (select from fencegate.protected_table o where (o.schema_name, o.table_name) = (n.nspname, c.relname));

-- In a copy, the tables have other numbers.
update fencegate.protected_table p set relation = t.tgrelid
  from pg_trigger t join pg_class c on c.oid = t.tgrelid join pg_namespace n on n.oid = c.relnamespace
 where t.tgname = 'fencegate_statement' and (n.nspname, c.relname) = (p.schema_name, p.table_name)
   and p.relation <> t.tgrelid;

delete from fencegate.protected_table p where to_regclass(format('%I.%I', p.schema_name, p.table_name)) is null;
