-- Deletes the oldest rejections beyond `keep`, at most 5,000 at a time. It waits for no lock.
create or replace function fencegate.prune_rejections(keep bigint default 10000) returns void
    language sql volatile set search_path = pg_catalog, pg_temp
begin atomic
    delete from fencegate.rejection
     where id = any (array(
        select r.id from fencegate.rejection r
         where r.id <= (select max(newest.id) from fencegate.rejection newest) - keep
         order by r.id limit 5000 for update skip locked));
end;
