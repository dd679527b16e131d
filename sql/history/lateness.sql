-- Returns how long before `at` the lease of a refused token ended, or null if that is unknown. For a lease that
-- the history does not have, it counts from the grant of the fence's last one. A token with a higher number
-- than that one was never this fence's, so it is not late.
create or replace function fencegate.lateness(fence text, presented bigint, current bigint, at timestamptz)
    returns interval
    language sql stable
    return at - coalesce(
        (select max(e.ended_at) from fencegate.ended_lease e
          where e.fence = lateness.fence collate "C" and e.number = presented and presented <= current),
        (select t.granted_at from fencegate.current_token t
          where t.name = lateness.fence collate "C" and t.number = current
            and (presented < current or presented = current and t.holder is null)));
