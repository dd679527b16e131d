-- Decodes the records of fencegate.record_table_refusal, newest first. Leaves out those that the table
-- fencegate.copied_refusal has already.
create or replace function fencegate.uncopied_refusal()
    returns table (table_hash bigint, at timestamptz, reason text)
    language plpgsql stable
as $$
begin
    return query
    select d.table_hash, d.at, d.reason
      from (select r.place, r.record % 100000000, to_timestamp(r.record / 1000000000),
                   case r.record / 100000000 % 10
                       when 0 then 'other-fence' when 1 then 'stale' when 2 then 'not-renewed'
                       when 3 then 'missing' when 6 then 'truncate' end,
                   -- While the records move back, a table can have two.
                   min(r.place) over (partition by r.record % 100000000)
              from fencegate.refusal_records() r) d (place, table_hash, at, reason, newest_place)
     -- A script that repairs sequences sets these to the version of a migration, which reads as 1970.
     where d.place = d.newest_place and d.at > '2000-01-01Z' and d.reason is not null
       and not exists (select from fencegate.copied_refusal c
                        where c.table_hash = d.table_hash
                          and (c.at > d.at or (c.at, c.reason) = (d.at, d.reason)))
     order by d.place;
end;
$$;
