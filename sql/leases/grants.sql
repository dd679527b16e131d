-- The functions of this folder that programs may call.
grant execute on routine
    fencegate.acquire, fencegate.acquire_many, fencegate.acquire_slot, fencegate.take, fencegate.repeat_grant,
    fencegate.renew, fencegate.renew_many, fencegate.lease_ttl, fencegate.release, fencegate.share
to public;

-- Public functions and views call these with the program's own rights.
grant execute on function
    fencegate.acquire_free, fencegate.acquire_as_owner, fencegate.acquire_many_as_owner,
    fencegate.acquire_slot_as_owner, fencegate.take_as_owner, fencegate.release_idle,
    fencegate.release_as_owner, fencegate.refuse_standby
to public;

-- Only `fencegate doctor` calls this directly.
grant execute on function fencegate.require_lease_privilege to public;

-- Only the library for Rust calls these directly. It acquires the fences of a lock one at a time, and the slots
-- of other lock services.
grant execute on function fencegate.require_fence_count, fencegate.repeat_slot_grant to public;

-- Only the library for Rust renews the locks of other services.
grant execute on function fencegate.record_lost_lock to public;

-- Only the gateway calls these.
grant execute on function fencegate.record_delivery, fencegate.cancel_delivery to public;

-- Otherwise a role that could dump the schema before this table was added would need a new grant. Its rows
-- are of no use without their nonces.
grant select on fencegate.job_delivery to public;
