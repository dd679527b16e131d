-- Returns the value of fencegate.protected_table.fence. A prefix is stored with a slash behind it, which no
-- fence name has.
create or replace function fencegate.stored_fence(fence text, fence_column name) returns text
    language sql immutable parallel safe
    return case when fence_column is null then fence else fence || '/' end;
