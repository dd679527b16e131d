-- Returns whether a partition has inherited a trigger that does the work of its own one with this name. It is
-- declared immutable for the same reason as fencegate.statement_seed.
create or replace function fencegate.inherits_trigger(relation regclass, name name) returns boolean
    language plpgsql immutable set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan
as $$
begin
    return exists (
        select from pg_trigger own join pg_trigger t using (tgrelid, tgfoid, tgtype, tgargs)
         where own.tgrelid = relation and own.tgname = name and t.tgparentid <> 0 and t.tgenabled = 'A'
           -- An old snapshot still shows the triggers that went when the partition was detached.
           and pg_describe_object(t.tableoid, t.oid, 0) is not null);
end;
$$;
