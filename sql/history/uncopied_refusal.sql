-- Decodes the record of fencegate.record_table_refusal. Returns no row if there is none, or if the table
-- fencegate.copied_refusal has it already.
create or replace function fencegate.uncopied_refusal()
    returns table (table_hash bigint, at timestamptz, reason text)
    language plpgsql stable
as $$
declare
    recorded bigint;
begin
    select s.last_value into recorded from fencegate.table_refusal s where s.is_called;
    table_hash := recorded % 100000000;
    at := to_timestamp(recorded / 1000000000);
    reason := case recorded / 100000000 % 10 when 1 then 'stale' when 2 then 'not-renewed'
                                             when 3 then 'missing' when 6 then 'truncate' end;
    -- A script that repairs sequences sets this one to the version of a migration, which reads as 1970.
    if at > '2000-01-01Z' and reason is not null and not exists (
        select from fencegate.copied_refusal c
         where (c.table_hash, c.at, c.reason)
               = (uncopied_refusal.table_hash, uncopied_refusal.at, uncopied_refusal.reason)) then
        return next;
    end if;
end;
$$;
