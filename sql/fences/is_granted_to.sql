-- Returns whether a request with this nonce has acquired the fence. Its client asks again if the answer was
-- lost.
create or replace function fencegate.is_granted_to(t fencegate.current_token, nonce uuid) returns boolean
    language sql stable
    return t.holder is not null
       and t.holder = fencegate.token_hash(fencegate.make_token(t.number, nonce, t.server_run));
