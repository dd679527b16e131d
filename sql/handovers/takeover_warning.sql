-- Returns a warning if a job that stalls could keep the next holder waiting, and otherwise null. That takes
-- two logins that may use fencegate: one that the schema's owner may not disconnect, and another one that may
-- not do so either. Superusers do not count, because no grant covers their sessions.
-- The body is a string, because Citus rejects the dependencies of `begin atomic` as circular.
create or replace function fencegate.takeover_warning() returns text
    language sql stable set search_path = pg_catalog, pg_temp
as $$
    with login as (
        select r.oid, n.nspowner from pg_roles r, pg_namespace n
         where n.nspname = 'fencegate' and r.rolcanlogin and not r.rolsuper
           and has_database_privilege(r.oid, current_database(), 'connect')
           and (pg_has_role(r.oid, n.nspowner, 'member')
                or exists (select from aclexplode(n.nspacl) a
                            where a.grantee = 0 or pg_has_role(r.oid, a.grantee, 'member')))
    )
    select 'a job that stalls in a transaction keeps the jobs of other logins waiting, because the owner of '
           'the schema fencegate may not disconnect it. Have an administrator run: '
           || fencegate.missing_grant()
     where exists (select from login stalled, login waiter
                    where not pg_has_role(stalled.nspowner, stalled.oid, 'usage')
                      and not pg_has_role(waiter.oid, stalled.oid, 'usage'));
$$;
