-- Records that a gateway is about to deliver the lease of this nonce, so that no earlier attempt of the same
-- request releases it. Returns false if it is too late for that. See crates/gateway/src/http/job_delivery.rs.
create or replace function fencegate.record_delivery(fence text, nonce uuid, attempt uuid) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off
as $$
begin
    perform fencegate.require_lease_privilege(), fencegate.require_durable_commit();
    -- A gateway gives up on cancelling a delivery after half of this time.
    delete from fencegate.job_delivery d
     where d.request = any (array(select o.request from fencegate.job_delivery o
                                   where o.recorded_at < now() - interval '24 hours'
                                   limit 10 for update skip locked));
    insert into fencegate.job_delivery as d (request, attempts)
    values (fencegate.delivery_key(fence, nonce), array[attempt])
        on conflict (request) do update set attempts = d.attempts || attempt where d.attempts <> '{}';
    return found;
end;
$$;
