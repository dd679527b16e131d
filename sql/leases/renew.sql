-- Renews a lease, or returns false if it is over. The lease then lasts for its ttl from now, or for the one
-- that you pass. That also works after its expiry, as long as no other client has acquired the fence. A lease
-- is over if it was released, or if another client has the fence. It is over as well after a failover or a
-- restore of the database, because its last writes may be lost and have to be read again.
--
-- A data folder that was put back from a copy looks like a restart. There expiry ends the leases of then: after a restart, a lease is renewed only
-- if the server started within ten minutes of its end.
--
-- For a lock of another service, renew that lock first, then call this. It extends the time for which clients
-- of other services wait, and after a restart of the database the token writes again. If the lock was lost
-- and has been acquired again, pass `regained => true`: fencegate.take then refuses a client that had it in
-- between, and comes late.
create or replace function fencegate.renew(fence text, token text, ttl interval default null, regained boolean default false) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off
as $$
declare
    hash bytea := fencegate.token_hash(token);
    run text := fencegate.server_run();
    is_renewed boolean;
begin
    if pg_is_in_recovery() then
        perform fencegate.refuse_standby();
    end if;
    perform fencegate.require_lease_privilege();
    perform fencegate.require_token(fence, token);
    perform fencegate.require_ttl(coalesce(ttl, '30 s'));
    perform from fencegate.current_token t
      where t.holder = hash and t.name = fence collate "POSIX" and t.expires_at is null and t.server_run = run
        and not regained;
    if found then
        return true;
    end if;
    -- A client that stalls before it commits the renewal is a writer like others: fencegate.end_writers disconnects it. If another client already
    -- waits for the writers, this does not queue behind it: it has to see the renewal before it ends them.
    if not pg_try_advisory_xact_lock_shared(fencegate.token_lock(hash)) then
        perform fencegate.limit_idle_time('3s');
    end if;
    update fencegate.current_token t
       set ttl = case when t.ttl is not null then coalesce(renew.ttl, t.ttl) end,
           lock_ttl = case when t.lock_ttl is not null then coalesce(renew.ttl, t.lock_ttl) end,
           expires_at = case when t.expires_at is not null
                             then clock_timestamp() + coalesce(renew.ttl, t.ttl, t.lock_ttl) end,
           generation = case when regained then gen_random_uuid() else t.generation end, server_run = run
     where t.holder = hash and t.name = fence collate "POSIX" and fencegate.is_renewable(t, run);
    is_renewed := found;
    -- After a crash that lost the renewal, another client could acquire the fence before the holder's
    -- deadline. With the usual settings, the changed row makes the commit wait, so renewals need not queue
    -- for the sequence of fencegate.require_durable_commit.
    if not is_renewed or current_setting('synchronous_commit') not in ('on', 'remote_apply')
       or current_setting('client_min_messages') = 'error' then
        perform fencegate.require_durable_commit();
    end if;
    return is_renewed;
end;
$$;
