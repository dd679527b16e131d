-- The only way for other roles to insert into fencegate.lifted_protection. The check option admits only the
-- table's owner. A `security definer` function could not check that, because it sees only `session_user`,
-- and another role's code can run in the owner's session, for example to refresh a materialized view.
create or replace view fencegate.lift_request as
    select l.relation, l.table_name, l.reason from fencegate.lifted_protection l
     where exists (select from pg_class c where c.oid = l.relation and pg_has_role(c.relowner, 'usage'))
       -- An old snapshot may show a former owner. This function reads the present state.
       and has_table_privilege(l.relation, 'trigger with grant option')
       and l.table_name = (pg_identify_object('pg_class'::regclass, l.relation, 0)).identity
    with check option;
