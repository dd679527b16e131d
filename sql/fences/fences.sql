-- The holder of each fence that was ever acquired. Before `reserved_until` no other client can acquire it,
-- also if it is not held. `waiting` counts the clients that Postgres keeps in its queue meanwhile.
-- `scheduled_for` is the time of a run that has not been released. A lease from fencegate.take has its ttl
-- in `lock_ttl`.
create or replace view fencegate.fences as
    select t.name, t.number, fencegate.is_held(t) as held, t.service, t.label, t.granted_at, t.ttl,
           fencegate.lease_end(t) as expires_at, fencegate.reserved_until(t) as reserved_until, t.lock_ttl,
           case when t.holder is null and t.once is null then 0
                else fencegate.count_waiters(t.name) end as waiting,
           case when fencegate.is_scheduled_run(t)
                then (select s.begun_for from fencegate.schedule s where s.fence = t.name) end as scheduled_for
      from fencegate.current_token t
     where t.granted_at is not null;
