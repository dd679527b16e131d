-- Gives a table optional mode, for `fencegate protect --all-tables` and `fencegate run`. Returns false if the
-- table has another protection, or is exempt. A table that has the mode already keeps its operations.
create or replace function fencegate.make_optional(target regclass) returns boolean
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    present record;
begin
    -- Lock first, so that the next statement sees a protection that an open transaction is adding. For
    -- another role's table, fencegate.protect has the better error.
    if (select pg_has_role(c.relowner, 'usage') from pg_class c
         where c.oid = target and c.relkind in ('r', 'p')) then
        execute format('lock table only %s in share row exclusive mode', target);
    end if;
    present := fencegate.protection_of(target);
    if not coalesce(present.is_optional, not fencegate.is_exempt(target)) then
        return false;
    end if;
    perform fencegate.protect(
        target, mode => 'optional',
        operations => coalesce(array_to_string(present.operations, ','), 'insert,update,delete'));
    return true;
end;
$$;
