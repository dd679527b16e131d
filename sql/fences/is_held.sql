-- Returns whether a fence has a living lease, of any lock service.
--
-- A lease from before a failover or a restore is over, even before it expires: see fencegate.renew. A standby
-- cannot tell, and shows what its primary stored.
--
-- It calls no volatile function, such as pg_is_in_recovery: Postgres would then read and sort all rows for
-- the first page of the view fencegate.fences.
create or replace function fencegate.is_held(t fencegate.current_token) returns boolean
    language sql stable
    return t.holder is not null and coalesce(fencegate.lease_end(t) > fencegate.clock(), true)
       and case when t.server_run = fencegate.server_run() or current_setting('in_hot_standby') = 'on'
                then true else t.timeline = fencegate.timeline() end;
