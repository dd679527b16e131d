-- Returns the answer that is stored under an idempotency key. Raises 55P03 if a request with that key is
-- still running. Call it at read committed. Commit if it returns a row.
create or replace function fencegate.stored_answer(
    key bytea, out fingerprint bytea, out versions bigint[], out existed boolean[], out inserted_keys text[],
    out body text
) returns setof record
    language plpgsql volatile set enable_seqscan = off set lock_timeout = 0
as $$
begin
    -- An upgrade may have locked the table. Only the waits after this one are for another request.
    lock table fencegate.idempotency_key in row exclusive mode;
    set local lock_timeout = '300ms';
    perform pg_advisory_xact_lock_shared(fencegate.token_lock(key));
    return query select k.fingerprint, k.versions, k.existed, k.inserted_keys, k.body
                   from fencegate.idempotency_key k where k.scope = key and k.expires_at > clock_timestamp();
    if found then
        -- The answer may not have reached the standbys yet, if the wait of its commit was cancelled.
        perform fencegate.require_durable_commit();
    end if;
end;
$$;
