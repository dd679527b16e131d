-- Only for the CLI of 0.2.0, during a rolling upgrade.
create or replace function fencegate.protection_problems(tables oid[])
    returns table (relation oid, protected_table text, problem text)
    language sql stable set search_path = pg_catalog, pg_temp
as $$ select d.relation, d.protected_table, d.problem from fencegate.diagnose_protections(tables) d $$;
