-- What this role may not do with the table $1, and the statement that allows it. Every request reads the
-- columns $2. $3 says whether the table is served for writing. Takes no lock on the table.
with relation (oid) as (
    select $1::text::regclass::oid
), operation as (
    select o.name, o.policy_command,
           case o.name when 'delete' then has_table_privilege(r.oid, 'delete')
                       else has_any_column_privilege(r.oid, o.name) end as is_granted
      from relation r, (values ('insert', 'a'), ('update', 'w'), ('delete', 'd')) o (name, policy_command)
     where $3
), dependency as (
    -- What defaults and constraints use with the writer's privileges.
    select distinct d.refclassid, d.refobjid
      from relation r, lateral (
               select e.tableoid, e.oid, '{insert}'::text[] from pg_attrdef e where e.adrelid = r.oid
                union all
               select k.tableoid, k.oid, '{insert,update}' from pg_constraint k where k.conrelid = r.oid
           ) expression (classid, objid, operations)
      join pg_depend d using (classid, objid)
     where exists (select from operation o where o.is_granted and o.name = any (expression.operations))
)
select false as may_be_intended, 'read' as action,
       format('grant select on %s to %I', $1, current_user) as remedy
  from relation r
 where not (select bool_and(has_column_privilege(r.oid, name, 'select')) from unnest($2::text[]) name)
union all
select false, format('use the sequence %s of', s.seqrelid::regclass),
       format('grant usage on sequence %s to %I', s.seqrelid::regclass, current_user)
  from pg_sequence s join dependency d on (d.refclassid, d.refobjid) = ('pg_class'::regclass, s.seqrelid)
 where not has_sequence_privilege(s.seqrelid, 'usage, update')
union all
select false, format('call %s in a default or a constraint of', p.oid::regprocedure),
       format('grant execute on function %s to %I', p.oid::regprocedure, current_user)
  from pg_proc p join dependency d on (d.refclassid, d.refobjid) = (p.tableoid, p.oid)
 where not has_function_privilege(p.oid, 'execute')
union all
select false, format('%s any row, for lack of a policy, in', o.name),
       format('create policy gateway_%1$s on %2$s for %1$s to %3$I %4$s (...)', o.name, $1, current_user,
              case o.name when 'insert' then 'with check' else 'using' end)
  from relation r, operation o
 where o.is_granted and row_security_active(r.oid) and not exists (
           select from pg_policy p, unnest(p.polroles) grantee
            where p.polrelid = r.oid and p.polpermissive and p.polcmd::text in ('*', o.policy_command)
              and (grantee = 0 or pg_has_role(grantee, 'usage')))
union all
select true, format('%s rows of', string_agg(o.name, ' or ' order by o.name)),
       format('grant %s on %s to %I', string_agg(o.name, ', ' order by o.name), $1, current_user)
  from operation o where not o.is_granted having count(*) > 0
