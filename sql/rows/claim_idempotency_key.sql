-- Returns whether a request may run under this key: no other request has claimed it, and no answer is stored.
-- The claim lasts until the transaction ends, which inserts the key together with its answer. It waits for
-- an upgrade that has locked the table, but never for another request.
create or replace function fencegate.claim_idempotency_key(key bytea) returns boolean
    language plpgsql volatile set enable_seqscan = off set lock_timeout = 0
as $$
begin
    if not pg_try_advisory_xact_lock(fencegate.token_lock(key)) then
        return false;
    end if;
    if current_setting('transaction_isolation') like 'read %' then
        perform from fencegate.idempotency_key k where k.scope = key;
        if not found then
            return true;
        end if;
    else
        -- The snapshot may be older than the lock, and under serializable a read would make requests with
        -- different keys conflict. An insert that is rolled back has neither problem.
        begin
            insert into fencegate.idempotency_key (scope, fingerprint, expires_at)
            values (key, key, '-infinity') on conflict do nothing;
            if found then
                raise no_data_found;
            end if;
        exception when no_data_found then
            return true;
        end;
    end if;
    delete from fencegate.idempotency_key k where k.scope = key and k.expires_at <= clock_timestamp();
    return found;
end;
$$;
