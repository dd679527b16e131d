-- In 0.2.0, the body of this function depends on protection_problems. Dropping it would take the user's views
-- and grants along, so it is emptied. It gets its body later in this transaction.
create or replace function fencegate.broken_protections() returns table (protected_table text, problem text)
    language sql as 'select null, null where false';

-- Only the gateways and the CLI of 0.2.0 call these functions.
drop function if exists fencegate.protection_problems(oid[]), fencegate.reached_source(text, oid);
