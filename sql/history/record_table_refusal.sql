-- Records that a protected table refuses a write with this SQLSTATE. The refusal rolls back all rows of its
-- transaction, but not a `setval`. So the record is one number, whose decimal digits are:
--
--   1798761600           1                             04711815
--   seconds since 1970   last digit of the SQLSTATE    fencegate.table_name_hash
--
-- fencegate.copy_table_refusal keeps it from being lost with the next refusal.
--
-- The writer must get its refusal in any case, so this function ignores errors, and hardly waits for a lock.
create or replace function fencegate.record_table_refusal(relation text, code text) returns void
    language plpgsql volatile set lock_timeout = '100ms'
as $$
begin
    perform setval('fencegate.table_refusal',
                   floor(extract(epoch from clock_timestamp()))::bigint * 1000000000
                   + right(code, 1)::bigint * 100000000 + fencegate.table_name_hash(relation));
exception when others then
    null;
end;
$$;
