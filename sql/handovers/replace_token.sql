-- Compare-and-swap of a fence's token. `seen` is the row as the caller has read it, and `next` has the new
-- values. For a release, next.holder is null. Returns false if the token has changed since `seen`, or if
-- `next` would take over a lease that was renewed since.
--
-- It first waits for the old token's transactions, or terminates them, and only then updates the row. So once
-- it returns true and the caller commits, no transaction under the old token can commit.
--
-- Every handover takes these steps. fencegate.acquire_free, fencegate.release_idle and
-- fencegate.replace_tokens are fast paths for the cases in which there is no writer to wait for.
create or replace function fencegate.replace_token(seen fencegate.current_token, next fencegate.current_token) returns boolean
    language plpgsql volatile
as $$
declare
    run text := fencegate.server_run();
begin
    perform fencegate.prepare_handover();
    if seen.holder is not null and not fencegate.try_lock_token(seen.holder)
       and not fencegate.end_writers(seen.holder, case when next.holder is not null then seen end) then
        return false;
    end if;
    update fencegate.current_token t
       set number = next.number, holder = next.holder, generation = next.generation, server_run = run,
           timeline = case when t.server_run = run then t.timeline else fencegate.timeline() end,
           ttl = next.ttl, lock_ttl = next.lock_ttl, once = next.once,
           expires_at = clock_timestamp() + coalesce(next.ttl, next.lock_ttl),
           service = next.service, label = next.label,
           took_over = t.holder is not null and next.holder is not null,
           granted_at = case when next.holder is null then t.granted_at else clock_timestamp() end
     where t.name = seen.name and t.number = seen.number and t.holder is not distinct from seen.holder
       and t.generation = seen.generation
       -- A lease that was renewed since is not taken from its holder.
       and (next.holder is null or t.expires_at is not distinct from seen.expires_at);
    return found;
end;
$$;
