-- fencegate.record_table_refusal writes to it.
create sequence if not exists fencegate.table_refusal;

comment on sequence fencegate.table_refusal is 'The latest write that a protected table has refused.';

-- As a part of a table, it is dropped with that table. Both must have the same owner.
do $$
begin
    execute (select format('alter sequence fencegate.table_refusal owner to %s', c.relowner::regrole)
               from pg_class c where c.oid = 'fencegate.migration'::regclass);
end;
$$;
alter sequence fencegate.table_refusal owned by fencegate.migration.version;
