-- Returns the slot of the semaphore `name` that a request with this nonce has got, and lets its lease last for
-- another ttl, as fencegate.repeat_grant does. Returns null if there is none, or if its lease has expired.
--
-- It is for the slots of other lock services. fencegate.acquire_slot recognizes a nonce by itself.
create or replace function fencegate.repeat_slot_grant(name text, nonce uuid) returns text
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
as $$
declare
    slot text;
begin
    perform fencegate.require_lease_privilege();
    for slot in select t.name from fencegate.current_token t
                 where fencegate.is_slot(t.name, repeat_slot_grant.name || '.slot-')
                   and fencegate.is_held(t) and fencegate.is_granted_to(t, fencegate.fence_nonce(nonce, t.name))
    loop
        if fencegate.repeat_grant(slot, fencegate.fence_nonce(nonce, slot)) is not null then
            return slot;
        end if;
    end loop;
    return null;
end;
$$;
