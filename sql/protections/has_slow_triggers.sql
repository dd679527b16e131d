-- Returns whether a table in this mode has row triggers without the present shortcut of
-- fencegate.row_condition. They are safe, but slower for a statement of many rows, or of many fences.
create or replace function fencegate.has_slow_triggers(relation regclass, mode text) returns boolean
    language plpgsql stable set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
as $$
begin
    return mode = 'enforce' and exists (
        select from fencegate.own_triggers(relation) t
         where t.tgname like 'fencegate\_row\_%' and not exists (
             select from pg_depend d join pg_proc f on f.oid = d.refobjid
              where d.classid = 'pg_trigger'::regclass and d.objid = t.oid
                and d.refclassid = 'pg_proc'::regclass and f.proname in ('admitted_at', 'admitted_values')
             offset 0));
end;
$$;
