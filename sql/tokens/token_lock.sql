-- Key of the advisory lock that belongs to one token. Writers share it until their transaction ends; fencegate.end_writers takes it
-- exclusively. It has 64 bits of a hash, so it does not meet an application's own advisory locks.
create or replace function fencegate.token_lock(holder bytea) returns bigint
    language sql immutable parallel safe
    return ('x' || encode(substr(holder, 1, 8), 'hex'))::bit(64)::bigint;
