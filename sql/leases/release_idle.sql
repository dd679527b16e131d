-- The fast path of fencegate.release: the token is current, and no transaction writes under it. In all other
-- cases it returns false, and the caller takes the general path.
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
    seen record;
    -- An assignment starts no executor, as `perform` would.
    is_done boolean;
begin
    -- Postgres computes the columns before it locks the row, and checks the conditions again afterwards.
    select fencegate.is_brief(t) as is_brief, fencegate.prepare_handover() into seen
      from fencegate.current_token t
     where t.name = fence collate "C"
       and case when t.holder = hash then pg_try_advisory_xact_lock(fencegate.token_lock(hash)) end
       for update;
    if not found then
        return false;
    elsif not seen.is_brief then
        perform fencegate.record_lease(t, 'released')
           from fencegate.current_token t where t.name = fence collate "C";
    end if;
    update fencegate.current_token t set holder = null, ttl = null, lock_ttl = null, expires_at = null
     where t.name = fence collate "C";
    is_done := fencegate.wake_next(fence) is null;
    return true;
end;
$$;
