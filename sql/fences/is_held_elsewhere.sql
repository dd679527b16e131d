-- Returns whether the holder of a lock in this service has to wait: another service has granted a lease that
-- still lives. Between two holders of one service, that service has decided already.
--
-- A token without an expiry keeps no lock holder waiting, because nothing would end the wait if its own
-- holder had died.
create or replace function fencegate.is_held_elsewhere(t fencegate.current_token, service text)
    returns boolean
    language sql stable
    return (t.ttl is not null
            or t.lock_ttl is not null and t.service is distinct from fencegate.shorten(service, 200))
       and fencegate.is_held(t);
