-- Returns when a lease expires. Null for a token from fencegate.take without a ttl.
--
-- A lock of another service outlives an outage of Postgres, during which its holder cannot extend the time in
-- the row. So it has one ttl after the start of the server.
create or replace function fencegate.lease_end(t fencegate.current_token) returns timestamptz
    language sql stable parallel safe
    return greatest(t.expires_at, pg_postmaster_start_time() + t.lock_ttl);
