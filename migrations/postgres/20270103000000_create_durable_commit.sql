-- fencegate.require_durable_commit writes to it.
create sequence if not exists fencegate.durable_commit;

comment on sequence fencegate.durable_commit is 'Its value means nothing. Setting it makes a commit wait.';

-- As a part of a table, it is dropped with that table. Both must have the same owner.
do $$
begin
    execute (select format('alter sequence fencegate.durable_commit owner to %s', c.relowner::regrole)
               from pg_class c where c.oid = 'fencegate.migration'::regclass);
end;
$$;
alter sequence fencegate.durable_commit owned by fencegate.migration.version;
