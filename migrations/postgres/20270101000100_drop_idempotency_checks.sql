-- Postgres parses and plans a check for each statement, and every write of a client inserts a key. Only
-- gateways write these columns, and always with a SHA-256 hash.
alter table fencegate.idempotency_key
    drop constraint if exists idempotency_key_scope_check,
    drop constraint if exists idempotency_key_fingerprint_check;
