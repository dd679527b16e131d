-- For each of the tables $1 that is in a schema which this role may not use, its name and the missing grant.
-- Postgres reports such a table as missing, or fails to look it up.
select t.name, format('grant usage on schema %I to %I', n.nspname, current_user)
  from unnest($1::text[]) t (name), pg_namespace n join pg_class c on c.relnamespace = n.oid
 where not has_schema_privilege(n.oid, 'usage')
   and (t.name in (n.nspname || '.' || c.relname, format('%I.%I', n.nspname, c.relname))
        or t.name in (c.relname, quote_ident(c.relname))
           and quote_ident(n.nspname) = any (regexp_split_to_array(current_setting('search_path'), ', *'))
           and not exists (select from pg_class v where v.relname = c.relname and pg_table_is_visible(v.oid)))
