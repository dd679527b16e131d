-- The holder of each fence that was ever acquired. Before `reserved_until` no other client can acquire it,
-- also if it is not held. `waiting` counts the clients that Postgres keeps in its queue meanwhile.
create or replace view fencegate.fences as
    select t.name, t.number, fencegate.is_held(t) as held, t.service, t.label, t.granted_at, t.ttl,
           fencegate.lease_end(t) as expires_at, fencegate.reserved_until(t) as reserved_until, t.lock_ttl,
           case when t.holder is null and t.once is null then 0
                else fencegate.count_waiters(t.name) end as waiting
      from fencegate.current_token t
     where t.granted_at is not null;
