-- A stored name of a protected schema may include its quotes. No check would find that row.
with quoted as (
    delete from fencegate.protected_schema p using pg_namespace n
     where p.name = quote_ident(n.nspname)::name
       and not exists (select from pg_namespace o where o.nspname = p.name)
    returning n.nspname, p.fence, n.oid
)
insert into fencegate.protected_schema (name, fence, schema) table quoted
on conflict do nothing;
