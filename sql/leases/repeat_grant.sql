-- Returns the token that a request with this nonce has got, and lets its lease last for another ttl. Returns
-- null if the fence has another token, or none.
--
-- It also finds a token from before a restart of the server. That token writes only after a renewal, as if
-- the first response had arrived. A renewal here would forget the server run of the grant, and the next retry
-- would not find its token.
create or replace function fencegate.repeat_grant(fence text, nonce uuid) returns text
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off
as $$
declare
    token text;
begin
    perform fencegate.require_lease_privilege();
    update fencegate.current_token t set expires_at = clock_timestamp() + coalesce(t.ttl, t.lock_ttl)
     where t.name = fence collate "C" and fencegate.is_granted_to(t, nonce)
       and fencegate.is_renewable(t, fencegate.server_run())
       -- A program that restarts later gets another token than its predecessor, which may only be paused.
       and (t.ttl is null or t.expires_at > clock_timestamp())
    returning fencegate.make_token(t.number, nonce, t.server_run) into token;
    if found then
        perform fencegate.limit_idle_time('3s'), fencegate.require_durable_commit();
    end if;
    return token;
end;
$$;
