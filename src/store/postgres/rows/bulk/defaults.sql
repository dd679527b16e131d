-- Selects the name of each column of the table $1 that has a default, and the expression of that default.
select a.attname::text, expression
  from pg_attribute a
  join pg_type t on t.oid = a.atttypid
  left join pg_attrdef d on (d.adrelid, d.adnum) = (a.attrelid, a.attnum),
       coalesce(case when a.attidentity <> ''
                     then format('pg_catalog.nextval(%L)', pg_get_serial_sequence($1, a.attname)) end,
                pg_get_expr(d.adbin, d.adrelid), pg_get_expr(t.typdefaultbin, 0), quote_literal(t.typdefault))
           as expression
 where a.attrelid = $1::regclass and a.attnum > 0 and expression is not null
