-- Returns the payload of the notification that wakes the waiter with this nonce. It is a hash, because every
-- session may listen, and the token can be made from the nonce.
create or replace function fencegate.wake_key(nonce uuid) returns text
    language sql stable parallel safe
    return left(encode(sha256(convert_to(nonce::text, 'UTF8')), 'hex'), 16);
