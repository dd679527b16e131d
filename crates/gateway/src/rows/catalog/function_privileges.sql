-- The grants that this role lacks to call the function $2 in the schema $1. $2 is quoted, and has its schema.
select concat_ws('; ',
           case when not has_schema_privilege(n.oid, 'usage')
                then format('grant usage on schema %I to %I', n.nspname, current_user) end,
           case when not has_function_privilege(p.oid, 'execute')
                then format('grant execute on function %s to %I', $2, current_user) end)
  from pg_namespace n join pg_proc p on p.pronamespace = n.oid
 where n.nspname = $1 and format('%I.%I', n.nspname, p.proname) = $2
   and not (has_schema_privilege(n.oid, 'usage') and has_function_privilege(p.oid, 'execute'))
