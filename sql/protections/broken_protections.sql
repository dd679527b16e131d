-- Lists protected tables that are not protected any more: a trigger was dropped, disabled or replaced, or is
-- from an earlier version, or another has taken the name of the table or its fence column. A renamed table is
-- listed under its new name. A dropped one is not listed until another one has its name. A view with that
-- name is listed if it is writable, and reads no protected table.
--
-- It takes no lock on protected tables, because gateways call it every minute.
create or replace function fencegate.broken_protections() returns table (protected_table text, problem text)
    language sql stable security definer set search_path = pg_catalog, pg_temp set jit = off
begin atomic
    select b.protected_table, b.problem from fencegate.protection_problems(array(
        select t.tgrelid from pg_trigger t where t.tgname = 'fencegate_statement'
        union
        select p.relation from fencegate.protected_table p
        union
        select c.oid from fencegate.protected_table p
          join pg_namespace n on n.nspname = p.schema_name
          join pg_class c on c.relnamespace = n.oid and c.relname = p.table_name)) b;
end;
