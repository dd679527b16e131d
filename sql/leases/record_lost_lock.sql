-- Lets a lease expire now, because its lock service has lost the lock. Otherwise the holder's release would
-- look like a clean handover in the history. As after any expiry, the token can write until another client
-- acquires the fence, and the holder may regain its lock: see fencegate.renew.
create or replace function fencegate.record_lost_lock(fence text, token text, service text) returns void
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off
as $$
declare
    hash bytea := fencegate.token_hash(token);
begin
    perform fencegate.require_lease_privilege();
    update fencegate.current_token t
       set expires_at = least(t.expires_at, clock_timestamp()),
           -- fencegate.lease_end must not grant this lock a whole ttl after the start of the server.
           lock_ttl = least(t.lock_ttl, clock_timestamp() - pg_postmaster_start_time())
     where t.holder = hash and t.name = fence collate "POSIX" and t.lock_ttl is not null
       and t.service = record_lost_lock.service;
    -- If the next holder was faster, that was a takeover: see fencegate.record_late_release.
    update fencegate.ended_lease e set release_due_at = null
     where e.fence = record_lost_lock.fence collate "C" and e.outcome = 'expired' and e.holder = hash
       and e.release_due_at > clock_timestamp();
end;
$$;
