-- Takes a token's lock exclusively, without waiting. Returns true if nothing writes under the token: no
-- transaction, and no registered session. That stays so until this transaction ends. Needs read committed.
create or replace function fencegate.try_lock_token(holder bytea) returns boolean
    language plpgsql volatile
as $$
declare
    lock_key bigint := fencegate.token_lock(holder);
begin
    if not pg_try_advisory_xact_lock(lock_key) then
        return false;
    end if;
    -- In a later statement, which sees every session that has entered before the lock was free.
    perform from fencegate.fenced_session s where s.key = lock_key;
    if not found then
        return true;
    end if;
    if exists (select from fencegate.registered_sessions(lock_key)) then
        return false;
    end if;
    perform fencegate.prune_sessions();
    return true;
end;
$$;
