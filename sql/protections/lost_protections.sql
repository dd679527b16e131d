-- Lists each table of fencegate.broken_protections once, with the statement that protects it again, and with
-- a warning that says both. `fence` is null if a column names the fence, and in optional mode.
create or replace function fencegate.lost_protections()
    returns table (protected_table text, fence text, problem text, remedy text, warning text)
    language sql stable security definer set search_path = pg_catalog, pg_temp set jit = off
begin atomic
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
           b.protected_table, case when p.fence_column is null then p.fence end, r.problem, r.remedy,
           format('%s is not protected any more: %s. If a migration has caused that, see docs/migrations.md, '
                  'or the next one may do the same. If it is intended, call fencegate.unprotect(%L). '
                  'Otherwise run as the table''s owner: %s',
                  b.protected_table, r.problem, b.protected_table, r.remedy)
      from fencegate.broken_protections() b
      join known p on p.name = b.protected_table
     cross join lateral (
          -- A problem may end with its own remedy.
          select split_part(b.problem, ';', 1),
                 case when p.name in (select name from renewable) then 'call fencegate.renew_protections();'
                 else format('select fencegate.protect(%s);', concat_ws(', ',
                     quote_literal(p.target),
                     case when p.fence_column is null then 'fence => ' || quote_literal(p.fence) end,
                     'fence_column => ' || quote_literal(p.fence_column),
                     case when p.fence_column is not null then 'fence_prefix => ' || quote_literal(p.fence) end,
                     'mode => ' || quote_literal(p.mode),
                     case when not p.operations @> '{insert,update,delete}'
                          then 'operations => ' || quote_literal(array_to_string(p.operations, ', ')) end))
                 end) r (problem, remedy)
     order by b.protected_table, p.is_stored desc, r.problem;
end;
