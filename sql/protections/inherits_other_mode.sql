-- Returns whether a partition belongs to a table that is protected in another mode than optional. That mode
-- applies to the partition, even if it was in optional mode before it was attached.
create or replace function fencegate.inherits_other_mode(relation regclass) returns boolean
    language plpgsql stable set search_path = pg_catalog, pg_temp
as $$
begin
    return exists (
        select from pg_partition_ancestors(relation) a,
               lateral (select t.tgargs from fencegate.own_triggers(a.relid) t offset 0) t
         where a.relid <> relation and t.tgargs <> fencegate.trigger_arguments(null, null, 'optional'));
end;
$$;
