-- Gives a table optional mode, for `fencegate protect --all-tables` and `fencegate run`. Returns false if the
-- table has another protection, or is exempt, and null if it has been dropped. A table that has the mode
-- already keeps its operations.
create or replace function fencegate.make_optional(target regclass) returns boolean
    language plpgsql volatile set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
as $$
declare
    all_operations constant text[] := '{insert,update,delete}';
    present record := fencegate.protection_of(target);
begin
    -- Lock first, so that the next statements see a protection that an open transaction is adding. For
    -- another role's table, fencegate.protect has the better error.
    if (select pg_has_role(c.relowner, 'usage') from pg_class c where c.oid = target) then
        perform fencegate.lock_for_protection(
            target, null, null, 'optional', coalesce(present.operations, all_operations));
    end if;
    if not exists (select from pg_class c where c.oid = target) then
        return null;
    end if;
    present := fencegate.protection_of(target);
    if not coalesce(present.is_optional, not fencegate.is_exempt(target)) then
        return false;
    end if;
    perform fencegate.protect(
        target, mode => 'optional',
        operations => array_to_string(coalesce(present.operations, all_operations), ','));
    return true;
end;
$$;
