-- Makes a token: its number, and a secret that depends on the server run, so that no later run can grant the same token again.
-- `src/types/token.rs` computes the same secret.
create or replace function fencegate.make_token(number bigint, nonce uuid, server_run text) returns text
    language sql stable parallel safe
    return number || '-' || left(encode(sha256(uuid_send(nonce) || convert_to(server_run, 'UTF8')), 'hex'), 32);
