-- For each of the tables $1 that is in a schema which this role may not use, its name and the missing grant.
-- Postgres reports such a table as missing, or fails to look it up. $2 is `LOCAL_NAME_PATTERN`.
select t.name, format('grant usage on schema %I to %I', n.nspname, current_user)
  from unnest($1::text[]) t (name),
       -- parse_ident would fail the whole query for one malformed name.
       parse_ident(case when t.name ~ $2 then t.name end) p (parts),
       pg_namespace n join pg_class c on c.relnamespace = n.oid
 where not has_schema_privilege(n.oid, 'usage')
   and (t.name = n.nspname || '.' || c.relname or p.parts = array[n.nspname, c.relname]::text[]
        or (t.name = c.relname or p.parts = array[c.relname]::text[])
           and quote_ident(n.nspname) = any (regexp_split_to_array(current_setting('search_path'), ', *'))
           and not exists (select from pg_class v where v.relname = c.relname and pg_table_is_visible(v.oid)))
