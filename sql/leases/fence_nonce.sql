-- Returns the nonce for one fence of a request that names several. With the request's own nonce, two fences
-- could have the same token.
create or replace function fencegate.fence_nonce(nonce uuid, fence text) returns uuid
    language sql stable parallel safe
    return encode(substr(sha256(uuid_send(nonce) || convert_to(fence, 'UTF8')), 1, 16), 'hex')::uuid;
