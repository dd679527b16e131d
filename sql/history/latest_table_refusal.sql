-- Returns the latest write that a protected table has refused, or no row: see fencegate.record_table_refusal.
-- `protected_table` is null if the table has since been renamed or dropped. `fence` is the one that guards
-- the whole table now, and null if a column names the fence, and in optional mode.
create or replace function fencegate.latest_table_refusal()
    returns table (at timestamptz, protected_table text, fence text, reason text)
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp set jit = off
    set plan_cache_mode = force_generic_plan
as $$
declare
    recorded bigint;
    tables regclass[];
begin
    select s.last_value into recorded from fencegate.table_refusal s where s.is_called;
    if not found then
        return;
    end if;
    at := to_timestamp(recorded / 1000000000);
    reason := case recorded / 100000000 % 10 when 1 then 'stale' when 2 then 'not-renewed'
                                             when 3 then 'missing' when 6 then 'truncate' end;
    tables := array(
        select c.oid from pg_class c join pg_namespace n on n.oid = c.relnamespace
         where c.relkind in ('r', 'p', 'f')
           and fencegate.table_name_hash(n.nspname || '.' || c.relname) = recorded % 100000000);
    -- Two names may have the same hash.
    if cardinality(tables) = 1 then
        protected_table := tables[1];
        select p.fence into fence
          from pg_class c join pg_namespace n on n.oid = c.relnamespace
         cross join lateral (select * from fencegate.protections() p
                              where (p.schema_name, p.table_name) = (n.nspname, c.relname) offset 0) p
         where c.oid = coalesce(pg_partition_root(tables[1]), tables[1]) and p.fence_column is null;
    end if;
    return next;
end;
$$;
