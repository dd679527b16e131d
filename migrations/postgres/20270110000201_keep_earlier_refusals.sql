-- fencegate.record_table_refusal moves the earlier refusals from the sequence table_refusal to these.
do $$
declare
    owner regrole := (select c.relowner from pg_class c where c.oid = 'fencegate.migration'::regclass);
    name text;
begin
    for n in 2..8 loop
        name := 'fencegate.table_refusal_' || n;
        execute format('create sequence if not exists %s', name);
        execute format('comment on sequence %s is %L', name,
                       'An earlier write that a protected table has refused.');
        -- As a part of a table, it is dropped with that table. Both must have the same owner.
        execute format('alter sequence %s owner to %s', name, owner);
        execute format('alter sequence %s owned by fencegate.migration.version', name);
    end loop;
end;
$$;
