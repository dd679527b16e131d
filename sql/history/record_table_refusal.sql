-- Records that a protected table refuses a write with this SQLSTATE. The refusal rolls back all rows of its
-- transaction, but not a `setval`. So the record is one number, whose decimal digits are:
--
--   1798761600           1                             04711815
--   seconds since 1970   last digit of the SQLSTATE    fencegate.table_name_hash
--
-- The token of another fence has the code 0.
--
-- Eight sequences have the records of the latest eight tables, newest first. The earlier records move back,
-- and replace this table's own record, or else the oldest. fencegate.copy_table_refusal keeps them for longer.
--
-- The writer must get its refusal in any case, so this function ignores errors, and hardly waits for a lock.
create or replace function fencegate.record_table_refusal(relation text, code text) returns void
    language plpgsql volatile set lock_timeout = '100ms'
as $$
declare
    hash bigint;
    sequences regclass[];
    records bigint[];
    replaced int;
begin
    begin
        -- Two refusals at once could overwrite each other. The rollback that follows releases this lock.
        perform pg_advisory_xact_lock(hashtextextended('fencegate.table_refusal', 7411));
    exception when lock_not_available then
        null;
    end;
    hash := fencegate.table_name_hash(relation);
    select array_agg(r.sequence order by r.place), array_agg(r.record order by r.place),
           coalesce(min(r.place) filter (where r.record % 100000000 = hash), max(r.place))
      into sequences, records, replaced
      from fencegate.refusal_records() r;
    -- From the back, so that a concurrent reader misses no record.
    for place in reverse replaced..2 loop
        perform setval(sequences[place], records[place - 1]);
    end loop;
    perform setval(sequences[1], floor(extract(epoch from clock_timestamp()))::bigint * 1000000000
                                 + right(code, 1)::bigint * 100000000 + hash);
exception when others then
    null;
end;
$$;
