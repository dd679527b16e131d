-- SHA-256 of a token. Tokens are stored in no other form. Declared stable, as convert_to is: Postgres inlines it only then.
create or replace function fencegate.token_hash(token text) returns bytea
    language sql stable parallel safe
    return sha256(convert_to(token, 'UTF8'));
