-- Key of the advisory lock that a client shares once it has disconnected a writer of this token. A release
-- waits for it, and so reports the lease as lost: that tells the holder why its connection broke.
create or replace function fencegate.takeover_lock(holder bytea) returns bigint
    language sql immutable parallel safe
    return ~fencegate.token_lock(holder);
