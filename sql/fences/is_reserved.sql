-- Returns whether a fence is reserved: its last holder has acquired it with `once`, and that time is not over. The request that reserved it may
-- be repeated with its nonce, because its answer was lost.
create or replace function fencegate.is_reserved(seen fencegate.current_token, nonce uuid) returns boolean
    language sql volatile
    return fencegate.reserved_until(seen) > clock_timestamp()
           and fencegate.is_granted_to(seen, nonce) is not true;
