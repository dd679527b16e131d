-- Drops the triggers of `fencegate prove`, each in a transaction of its own. Postgres locks every trigger that
-- it drops, and one transaction has no room for the locks of thousands of tables.
do $$
declare
    trigger record;
begin
    for trigger in
        select t.tgname, t.tgrelid::regclass::text as relation
          from pg_proc p join pg_trigger t on t.tgfoid = p.oid join pg_class c on c.oid = t.tgrelid
         where p.pronamespace = pg_my_temp_schema() and t.tgparentid = 0 and pg_has_role(c.relowner, 'usage')
    loop
        set local synchronous_commit = off;
        execute format('drop trigger if exists %I on %s', trigger.tgname, trigger.relation);
        commit;
    end loop;
    -- Only the owner of a table may drop a trigger by its name.
    drop function if exists pg_temp.stop_write(), pg_temp.report_change() cascade;
end;
$$
