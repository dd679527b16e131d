-- Rights. `grant usage on schema fencegate to app` is all that a program needs: it may then use what the
-- files grants.sql name. Everything else is for the role that migrates, and for gateways, which connect as
-- that role or as a member of it.
do $$
begin
    execute (select format('revoke execute on routine %s from public', string_agg(o.identity, ', '))
               from fencegate.schema_objects() o where o.is_own and o.kind in ('function', 'procedure'));
end;
$$;
