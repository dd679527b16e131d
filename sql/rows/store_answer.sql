-- Stores a response under an idempotency key that this transaction has claimed, and returns its versions. The key
-- and the fingerprint are hexadecimal. The gateway sends this call with its commit, where it cannot prepare a
-- statement, so the function keeps the plan instead.
create or replace function fencegate.store_answer(
    key text, fingerprint text, versions bigint[], existed boolean[], inserted_keys text[], body text,
    seconds float8
) returns bigint[] language plpgsql volatile
as $$
begin
    insert into fencegate.idempotency_key (scope, fingerprint, versions, existed, inserted_keys, body, expires_at)
    values (pg_catalog.decode(key, 'hex'), pg_catalog.decode(fingerprint, 'hex'), versions, existed, inserted_keys,
            body, pg_catalog.clock_timestamp() + pg_catalog.make_interval(secs => seconds));
    return versions;
end;
$$;
