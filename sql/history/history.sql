-- Who held each fence, from when to when, and how the lease ended. The present holder is included.
-- fencegate.record_lease says which leases are left out, and fencegate.prune_history how many are kept.
-- For an expired lease, `ended_at` is the expiry, and `taken_over_at` is the next holder's acquisition.
create or replace view fencegate.history as
    select e.fence, e.number, e.service, e.label, e.granted_at, e.ended_at, e.outcome, e.exit_code, e.job,
           e.taken_over_at, e.scheduled_for, e.forced_by, e.force_reason
      from fencegate.ended_lease e
    union all
    select t.name, t.number, t.service, t.label, t.granted_at,
           -- A failover ends a lease before its expiry, and also one without.
           case when not fencegate.is_held(t)
                then least(coalesce(t.expires_at, pg_postmaster_start_time()), fencegate.clock()) end,
           case when fencegate.is_held(t) then 'held' when fencegate.is_completed(t) then 'released'
                else 'expired' end,
           null, t.once is not null, null,
           (select s.begun_for from fencegate.schedule s
             where s.fence = t.name and fencegate.is_scheduled_run(t)),
           null, null
      from fencegate.current_token t
     where t.holder is not null;
