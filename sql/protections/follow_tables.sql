-- Stores the present names and OIDs of the protected tables in fencegate.protected_table, and deletes the rows
-- of dropped tables. It writes only the rows that change.
create or replace function fencegate.follow_tables() returns void
    language sql volatile set search_path = pg_catalog, pg_temp set jit = off
begin atomic
    with present as (select * from fencegate.protections()),
         deleted as (
             delete from fencegate.protected_table p
              where (p.schema_name, p.table_name) not in (select schema_name, table_name from present))
    insert into fencegate.protected_table
           (schema_name, table_name, relation, fence, fence_column, mode, operations)
    select * from present
    except
    select p.schema_name, p.table_name, p.relation, p.fence, p.fence_column, p.mode, p.operations
      from fencegate.protected_table p
    on conflict (schema_name, table_name) do update
       set (relation, fence, fence_column, mode, operations)
         = (excluded.relation, excluded.fence, excluded.fence_column, excluded.mode, excluded.operations);
end;
