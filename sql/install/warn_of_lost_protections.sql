-- For a run that changes nothing. The schema may be another role's, so its function is called only if it runs
-- with the rights of its owner.
do $$
declare
    warning pg_catalog.text;
begin
    if exists (select from pg_catalog.pg_proc p
                where p.pronamespace = pg_catalog.to_regnamespace('fencegate') and p.proname = 'lost_protections'
               having pg_catalog.bool_and(p.prosecdef and p.pronargs = 0
                                          and pg_catalog.has_schema_privilege(p.pronamespace, 'usage')
                                          and pg_catalog.has_function_privilege(p.oid, 'execute'))) then
        for warning in select l.warning from fencegate.lost_protections() l loop
            raise warning '%', warning;
        end loop;
    end if;
end;
$$;
