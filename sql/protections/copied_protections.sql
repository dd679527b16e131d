-- Lists the tables whose triggers let logical replication pass, with the arguments of their protection. A
-- move to another server leaves them so: see docs/operations/database.md. Subscribed tables are left out.
create or replace function fencegate.copied_protections()
    returns table (relation regclass, fence text, fence_column name, mode text, operations text[])
    language sql stable security definer set search_path = pg_catalog, pg_temp
begin atomic
    -- The stored arguments come first: a trigger that another role has replaced looks the same.
    select p.relation, case when s.mode is null then p.fence else rtrim(s.fence, '/') end,
           case when s.mode is null then p.fence_column else s.fence_column end,
           coalesce(s.mode, p.mode), coalesce(s.operations, p.operations)
      from fencegate.present_protections() p
      join pg_class c on c.oid = p.relation join pg_namespace n on n.oid = c.relnamespace
      left join fencegate.protections() s on (s.schema_name, s.table_name) = (n.nspname, c.relname)
     where p.relation in (
           select a.relid from pg_trigger t
            cross join lateral (select t.tgrelid union select pg_partition_ancestors(t.tgrelid)) a (relid)
            where t.tgname like 'fencegate\_%' and t.tgenabled = 'O')
       and not exists (
           select from pg_subscription_rel r
            where r.srrelid = p.relation or pg_partition_root(r.srrelid) = pg_partition_root(p.relation));
end;
