-- Returns the latest write that each protected table has refused, newest first. A refusal is missing if those
-- of eight other tables have replaced it before fencegate.copy_table_refusal was called.
--
-- `protected_table` is null if the table has since been renamed or dropped. `fence` is the one that guards
-- the whole table now, and null if a column names the fence, and in optional mode. Only then can the refusal
-- have `lost_fences`: those whose jobs were running with a lost lease at that time.
create or replace function fencegate.table_refusals(max_tables int default 1000)
    returns table (at timestamptz, protected_table text, fence text, reason text, lost_fences text[])
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp set jit = off
    set plan_cache_mode = force_generic_plan
as $$
declare
    table_id regclass;
begin
    for at, reason, lost_fences, table_id in
        with refusal as materialized (
            select *
              from (select distinct on (a.table_hash) a.*
                      from (select c.table_hash, c.at, c.reason, c.copied_at, c.lost_fences, 0 as place
                              from fencegate.copied_refusal c
                            union all
                            select u.table_hash, u.at, u.reason, 'infinity', '{}', u.ordinality
                              from fencegate.uncopied_refusal() with ordinality u) a
                     order by a.table_hash, a.copied_at desc) latest
             order by latest.at desc, latest.copied_at desc, latest.place limit max_tables
        ), named as materialized (
            -- Two names may have the same hash.
            select t.hash, min(t.oid) as oid
              from (select fencegate.table_name_hash(n.nspname || '.' || c.relname) as hash, c.oid
                      from pg_class c join pg_namespace n on n.oid = c.relnamespace
                     where c.relkind in ('r', 'p', 'f')) t
             where t.hash in (select r.table_hash from refusal r)
             group by t.hash having count(*) = 1
        )
        select r.at, r.reason, r.lost_fences, n.oid
          from refusal r left join named n on n.hash = r.table_hash
         order by r.at desc, r.copied_at desc, r.place
    loop
        protected_table := table_id;
        select p.fence into fence
          from pg_class c join pg_namespace n on n.oid = c.relnamespace
         cross join lateral (select * from fencegate.protections() p
                              where (p.schema_name, p.table_name) = (n.nspname, c.relname) offset 0) p
         where c.oid = coalesce(pg_partition_root(table_id), table_id) and p.fence_column is null;
        if fence is not null then
            lost_fences := '{}';
        end if;
        return next;
    end loop;
end;
$$;
