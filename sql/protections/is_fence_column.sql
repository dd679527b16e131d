-- Returns whether a column of a table can name the fence of each row. Triggers do not see virtual generated columns.
create or replace function fencegate.is_fence_column(relation oid, name name) returns boolean
    language plpgsql stable
as $$
begin
    return exists (
        select from pg_attribute a
         where a.attrelid = relation and a.attname = name and a.attnum > 0 and not a.attisdropped and a.attgenerated <> 'v'
           and a.atttypid in ('text'::regtype, 'varchar'::regtype, 'uuid'::regtype, 'int2'::regtype, 'int4'::regtype, 'int8'::regtype));
end;
$$;
