-- Pays all invoices under a lock in the database:
--
--     psql "$DATABASE_URL" -f schema.sql
--     psql "$DATABASE_URL" -f pay.sql
--
-- psql writes the token into its statements, so log_statement = 'all' would log it. `fencegate run` passes it on with the connection.
\set ON_ERROR_STOP on
select fencegate.acquire('billing', ttl => '30 s') as token \gset
\if :{?token}
select count(*) as invoices from example_sql_invoice where not paid;
begin;
select fencegate.enter('billing', :'token');
update example_sql_invoice set paid = true where not paid;
commit;
select fencegate.release('billing', :'token');
\else
-- An error, so that psql exits with the status 3.
do $$ begin raise 'another process pays the invoices'; end $$;
\endif
