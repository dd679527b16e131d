-- This function gains a column, which `create or replace` cannot add. No client calls it.
drop function if exists fencegate.examine_protections(oid[]);
