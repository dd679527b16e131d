-- Adds to a lease in the history who has ended it or its reservation by force, and why.
--
-- A lease that had expired, or a job whose reservation was ended, keeps its outcome.
create or replace function fencegate.record_force_release(fence text, number bigint, forced_by text, reason text)
    returns void
    language plpgsql volatile
as $$
begin
    update fencegate.ended_lease e
       set forced_by = fencegate.printable(coalesce(record_force_release.forced_by, session_user)),
           force_reason = fencegate.printable(nullif(reason, ''))
     where e.fence = record_force_release.fence collate "C" and e.number = record_force_release.number;
end;
$$;
