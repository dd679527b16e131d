-- Returns `write` if an open transaction under the token with this SHA-256 has written, `read` if they have
-- only read, and null if there is none.
create or replace function fencegate.open_access(hash bytea) returns text
    language sql volatile
begin atomic
    select case bool_or(fencegate.has_written(w.pid)) when true then 'write' when false then 'read' end
      from fencegate.writers(fencegate.token_lock(hash)) w;
end;
