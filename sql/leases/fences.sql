-- The holder of each fence that was ever acquired. Before `reserved_until` no other client can acquire it, also if it is not held.
--
-- A lease from before a failover or a restore is over, as in fencegate.acquire. A standby cannot tell: it shows what its primary stored.
--
-- With a volatile function, such as pg_is_in_recovery, Postgres would read and sort all rows for the first page.
create or replace view fencegate.fences as
    select t.name, t.number,
           t.holder is not null and coalesce(t.expires_at > fencegate.clock(), true)
               and case when t.server_run = fencegate.server_run() or current_setting('in_hot_standby') = 'on' then true
                        else t.timeline = fencegate.timeline() end as held,
           t.service, t.label, t.granted_at, t.ttl, t.expires_at, t.granted_at + t.once as reserved_until
      from fencegate.current_token t
     where t.granted_at is not null;
