-- Extends the intact enforce mode of a partitioned table to its new partitions, which could otherwise be
-- truncated. Returns false, and does nothing, for any other table, or for one of another role.
create or replace function fencegate.protect_new_partitions(target regclass) returns boolean
    language plpgsql volatile set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
as $$
begin
    if not exists (select from pg_class c
                    where c.oid = target and c.relkind = 'p' and pg_has_role(c.relowner, 'usage'))
       or exists (select from fencegate.diagnose_protections(array[target::oid])) then
        return false;
    end if;
    -- Lock first, so that the next statement sees a protection that an open transaction is changing.
    perform fencegate.lock_for_protection(target, p.fence, p.fence_column, p.mode, p.operations)
       from fencegate.present_protections() p where p.relation = target and p.mode = 'enforce';
    perform fencegate.protect(target, case when p.fence_column is null then p.fence end, p.fence_column::text,
                              p.mode, array_to_string(p.operations, ','),
                              case when p.fence_column is not null then p.fence end)
       from fencegate.present_protections() p
      where p.relation = target and p.mode = 'enforce'
        and not exists (select from fencegate.diagnose_protections(array[target::oid]));
    return found;
end;
$$;
