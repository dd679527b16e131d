-- Returns when the reservation of a fence ends. Null unless its last holder has acquired it with `once`.
-- It counts days in UTC, so all sessions agree, and the index current_token_reserved can hold the result.
create or replace function fencegate.reserved_until(t fencegate.current_token) returns timestamptz
    language sql immutable parallel safe
    return timezone('UTC', timezone('UTC', t.granted_at) + t.once);
