-- This function gains a column, which `create or replace` cannot add. Only the gateway calls it.
drop function if exists fencegate.table_code(oid);
