-- Returns whether a fence is reserved: its last holder has acquired it with `once`, and that time is not over. The request that reserved it may
-- be repeated with its nonce, because its answer was lost.
create or replace function fencegate.is_reserved(seen fencegate.current_token, nonce uuid) returns boolean
    language sql volatile
    return seen.granted_at + seen.once > clock_timestamp()
           and seen.holder is distinct from fencegate.token_hash(fencegate.make_token(seen.number, nonce, seen.server_run));
