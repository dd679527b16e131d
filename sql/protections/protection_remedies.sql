-- Returns the rows of fencegate.lost_protections, with the `cause` of fencegate.examine_protections instead
-- of the warning.
create or replace function fencegate.protection_remedies()
    returns table (protected_table text, fence text, cause text, problem text, remedy text)
    language sql stable security definer set search_path = pg_catalog, pg_temp set jit = off
as $$
    with known (name, target, is_stored, fence, fence_column, mode, operations) as (
        select format('%I.%I', p.schema_name, p.table_name),
               -- A view cannot be protected. If it reads several tables, their owner has to choose.
               case when c.relkind <> 'v' then format('%I.%I', p.schema_name, p.table_name)
                    else (select case count(*) when 1 then min(t::text) else '<a table under the view>' end
                            from fencegate.tables_under(c.oid) t) end,
               true, rtrim(p.fence, '/'), p.fence_column, p.mode, p.operations
          from fencegate.protections() p
          join pg_namespace n on n.nspname = p.schema_name
          join pg_class c on c.relnamespace = n.oid and c.relname = p.table_name
        union all
        -- Only its triggers know the arguments of a detached partition.
        select p.relation::text, p.relation::text, false, p.fence, p.fence_column, p.mode, p.operations
          from fencegate.present_protections() p
    ), renewable (name) as (
        select o.relation::text from fencegate.outdated_protections() o
        union
        select c.relation::text from fencegate.copied_protections() c)
    select distinct on (b.protected_table)
           b.protected_table, case when p.fence_column is null then p.fence end, b.cause, b.problem,
           case when p.name in (select name from renewable) then 'call fencegate.renew_protections();'
           else format('select fencegate.protect(%s);', concat_ws(', ',
               quote_literal(p.target),
               case when p.fence_column is null then 'fence => ' || quote_literal(p.fence) end,
               'fence_column => ' || quote_literal(p.fence_column),
               case when p.fence_column is not null then 'fence_prefix => ' || quote_literal(p.fence) end,
               'mode => ' || quote_literal(p.mode),
               case when not p.operations @> '{insert,update,delete}'
                    then 'operations => ' || quote_literal(array_to_string(p.operations, ', ')) end))
           end
      from fencegate.diagnose_protections() b
      join known p on p.name = b.protected_table
     order by b.protected_table, p.is_stored desc, b.problem;
$$;
