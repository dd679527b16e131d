-- Lists tables that have lost their protection. A trigger was dropped, disabled or replaced, or is from an
-- earlier version, or another has taken the name of the table or its fence column. A renamed table is
-- listed under its new name. A dropped one is not listed until another one has its name. A view with that
-- name is listed if it is writable, and reads no protected table.
--
-- It takes no lock on protected tables, because gateways call it every minute.
create or replace function fencegate.broken_protections() returns table (protected_table text, problem text)
    language sql stable security definer set search_path = pg_catalog, pg_temp set jit = off
begin atomic
    select d.protected_table,
           concat_ws('; ', d.problem, case when d.cause = 'outdated'
                                           then 'as its owner, run: call fencegate.renew_protections()' end)
      from fencegate.diagnose_protections() d;
end;
