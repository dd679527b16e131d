-- Describes the row security around the relation $1, or else the function $2. $3 has the settings that a request
-- makes for its caller, in lower case. $4 says whether requests are for a tenant. Takes no lock on any table.
with recursive gateway as (
    select oid, rolsuper from pg_roles where rolname = current_user
), relation (oid) as (
    select $1::text::regclass::oid
), reached (relation, role) as (
    -- A function may use any table, as its caller or, with `security definer`, as its owner.
    select t.oid, runner.oid
      from gateway, pg_proc p, pg_class t,
           lateral (select case when p.prosecdef then p.proowner else gateway.oid end) runner (oid)
     where $4 and p.oid = $2::int8::oid
       and case when t.relrowsecurity then has_any_column_privilege(runner.oid, t.oid, 'select, update') end
     union
    -- A served table is left out, because the gateway filters it by its fence column.
    select v.oid, gateway.oid from gateway, pg_class v where $4 and v.oid = (table relation) and v.relkind = 'v'
     union
    -- A view uses its tables as its owner. With `security_invoker` it does so as the gateway, also inside
    -- another view.
    select d.refobjid,
           case when (select option_value::bool from pg_options_to_table(v.reloptions)
                       where option_name = 'security_invoker') then gateway.oid else v.relowner end
      from gateway, reached r
      join pg_class v on v.oid = r.relation and v.relkind = 'v'
      join pg_rewrite w on w.ev_class = v.oid
      join pg_depend d on (d.classid, d.objid, d.refclassid) = (w.tableoid, w.oid, v.tableoid)
                      and d.refobjid <> v.oid
), skipping as (
    select t.oid as relation, a.rolname, a.rolsuper or a.rolbypassrls as bypasses
      from reached r join pg_class t on t.oid = r.relation join pg_roles a on a.oid = r.role
     where t.relrowsecurity
       and (a.rolsuper or a.rolbypassrls or not t.relforcerowsecurity and pg_has_role(a.oid, t.relowner, 'usage'))
), own_policy as materialized (
    -- The policies that are meant for the gateway's role. Postgres counts a superuser as a member of all roles.
    select p.* from gateway, pg_policy p
     where p.polrelid = any (array(table relation union select relation from skipping))
       and exists (select from unnest(p.polroles) grantee
                    where grantee in (0, gateway.oid) or not gateway.rolsuper and pg_has_role(grantee, 'usage'))
), has_tenant_policy (relation) as (
    -- A policy reads the settings itself, or in a function that it calls directly.
    select p.polrelid from own_policy p, lateral (
               select null, concat(p.polqual, p.polwithcheck)
                union all
               select f.prosrc, f.prosqlbody::text
                 from pg_depend d join pg_proc f on (f.tableoid, f.oid) = (d.refclassid, d.refobjid)
                where (d.classid, d.objid) = ('pg_policy'::regclass, p.oid)) code (source, tree),
           fencegate.setting_names_in(source, tree) name
     where lower(name) = any ($3::text[])
)
select (select json_build_object('table', relation::regclass::text, 'role', quote_ident(rolname),
                                 'bypasses', bypasses)
          from skipping where relation in (table has_tenant_policy) order by relation limit 1) as skipped_policy,
       (select min(f.oid::regprocedure::text)
          from pg_proc f, fencegate.setting_names_in(f.prosrc, f.prosqlbody::text) name
         where f.oid >= 16384 and f.provolatile = 'i' and f.pronamespace <> 'fencegate'::regnamespace
           and lower(name) = any ($3::text[])) as immutable_function,
       coalesce(row_security_active((table relation)), false)
           and not exists (select from own_policy
                            where polrelid = (table relation) and polpermissive and polcmd in ('*', 'r'))
           as lacks_select_policy,
       exists (select from has_tenant_policy where relation = (table relation)) as has_tenant_policy
