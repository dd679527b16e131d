-- Returns the key of a request in fencegate.job_delivery. No token can be computed from it.
create or replace function fencegate.delivery_key(fence text, nonce uuid) returns bytea
    language sql stable parallel safe
    return sha256('delivery'::bytea || uuid_send(nonce) || convert_to(fence, 'UTF8'));
