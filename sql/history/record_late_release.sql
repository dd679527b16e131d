-- Corrects the history for a release that finds its token replaced.
--
-- The holder of a lock in another service releases that lock and its token at the same time. The next holder
-- of the lock may reach the database first, which looks like a takeover. It was none if the release arrives
-- within two seconds, and before the lease would have expired.
create or replace function fencegate.record_late_release(
    fence text, hash bytea, outcome text, exit_code int, job boolean
) returns void
    language plpgsql volatile
as $$
declare
    ended fencegate.current_token;
    was_job boolean;
begin
    delete from fencegate.ended_lease e
     where e.fence = record_late_release.fence collate "C" and e.outcome = 'expired' and e.holder = hash
       and e.release_due_at > clock_timestamp()
    returning e.fence, e.number, e.holder, e.service, e.label, e.granted_at, e.job
         into ended.name, ended.number, ended.holder, ended.service, ended.label, ended.granted_at, was_job;
    if found then
        perform fencegate.record_lease(ended, outcome, exit_code, job or was_job);
    end if;
end;
$$;
