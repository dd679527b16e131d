-- Records that an attempt has failed without delivering the lease of this nonce. If no other attempt may have
-- delivered it either, returns the lease's token for its release, even if the lease has expired. From then
-- on, fencegate.record_delivery rejects the nonce.
create or replace function fencegate.cancel_delivery(fence text, nonce uuid, attempt uuid) returns text
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off
as $$
declare
    token text;
    others uuid[];
begin
    perform fencegate.require_lease_privilege();
    select fencegate.make_token(t.number, nonce, t.server_run) into token from fencegate.current_token t
     where t.name = fence collate "C" and fencegate.is_granted_to(t, nonce);
    if not found then
        return null;
    end if;
    insert into fencegate.job_delivery as d (request, attempts)
    values (fencegate.delivery_key(fence, nonce), '{}')
        on conflict (request) do update set attempts = array_remove(d.attempts, attempt)
    returning d.attempts into others;
    perform fencegate.require_durable_commit();
    return case when others = '{}' then token end;
end;
$$;
