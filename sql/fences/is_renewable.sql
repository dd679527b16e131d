-- Returns whether the holder of a fence may renew its lease. fencegate.renew gives the reasons.
create or replace function fencegate.is_renewable(t fencegate.current_token, run text) returns boolean
    language sql stable
    return case when t.server_run = run then true
                else t.timeline = fencegate.timeline()
                     and (t.ttl is null or t.expires_at > pg_postmaster_start_time() - interval '10 min') end;
