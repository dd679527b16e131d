-- Selects the name of each column of the table $1 that has a default or is generated, its expression, and
-- whether that is volatile. Only the parse tree names built-in functions: pg_depend leaves them out.
select a.attname::text, expression,
       a.attidentity <> '' or 'v' in (
           select (select p.provolatile from pg_proc p where p.oid = id[1]::oid)
             from regexp_matches(coalesce(d.adbin, t.typdefaultbin)::text, 'funcid ([0-9]+)', 'g') id)
  from pg_attribute a
  join pg_type t on t.oid = a.atttypid
  left join pg_attrdef d on (d.adrelid, d.adnum) = (a.attrelid, a.attnum),
       coalesce(case when a.attidentity <> ''
                     then format('pg_catalog.nextval(%L)', pg_get_serial_sequence($1, a.attname)) end,
                pg_get_expr(d.adbin, d.adrelid), pg_get_expr(t.typdefaultbin, 0), quote_literal(t.typdefault))
           as expression
 where a.attrelid = $1::regclass and a.attnum > 0 and expression is not null
