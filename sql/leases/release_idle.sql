-- The fast path of fencegate.release: the token is current in this run of the server, and no transaction writes
-- under it. In all other cases, and for a scheduled run, it returns false, and the caller takes the general path.
--
-- The steps are those of fencegate.replace_token. Server run and timeline stay: they matter only while there
-- is a holder.
create or replace function fencegate.release_idle(fence text, token text) returns boolean
    language plpgsql volatile security definer
    set search_path = pg_catalog, pg_temp set lock_timeout = '5s' set enable_seqscan = off
    set plan_cache_mode = force_generic_plan
as $$
declare
    hash bytea := fencegate.token_hash(token);
    ended fencegate.current_token;
    -- An assignment starts no executor, as `perform` would.
    is_done boolean;
begin
    is_done := fencegate.require_lease_privilege() is null;
    update fencegate.current_token t set holder = null, ttl = null, lock_ttl = null, expires_at = null
     where t.holder = hash and t.name = fence collate "POSIX" and t.server_run = fencegate.server_run()
       -- The history needs the expiry of another service's lease, which this update would erase.
       and (t.lock_ttl is null or t.expires_at > clock_timestamp())
       and not fencegate.is_scheduled_run(t) and fencegate.try_lock_token(hash)
    returning t.* into ended;
    if not found then
        return false;
    end if;
    is_done := fencegate.prepare_handover() is null;
    if not fencegate.is_brief(ended) then
        ended.holder := hash;
        is_done := fencegate.record_lease(ended, 'released') is null;
    end if;
    is_done := fencegate.wake_next(fence) is null;
    return true;
end;
$$;
