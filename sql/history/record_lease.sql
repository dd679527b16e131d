-- Adds a lease to the history, in the transaction that ends it. `ended` is the fence's row from before. It
-- does nothing if that has no holder, or if there is no outcome. It also stores the scheduled time of a run
-- that has succeeded. A run that fencegate.complete has stored has succeeded, however its lease ends. A run
-- with `exactly_once` succeeds in no other way, whichever function releases it.
--
-- A lease stays `expired` if it is released by force after its expiry. So does the lease of another lock
-- service if its holder releases it late, unless the release gives a job its verdict. A lease of Postgres can
-- be renewed after its expiry, so it lasts until its holder's release.
--
-- `successor` is the lock service of the client that has taken the fence over, or '' if it named none.
create or replace function fencegate.record_lease(
    ended fencegate.current_token, outcome text, exit_code int default null, job boolean default false,
    successor text default null
) returns void
    language plpgsql volatile
as $$
declare
    now timestamptz := clock_timestamp();
    is_job boolean := job is true or exit_code is not null or ended.once is not null;
    ended_at timestamptz;
    release_due_at timestamptz;
    scheduled_for timestamptz;
    entry bigint;
begin
    if outcome = 'forced' and not fencegate.is_held(ended)
       or ended.lock_ttl is not null and fencegate.lease_end(ended) <= now
          and (outcome = 'released' and not is_job
               or outcome = 'failed' and exit_code is null and ended.once is null) then
        outcome := 'expired';
    end if;
    ended_at := case when outcome = 'expired' then least(ended.expires_at, now) else now end;
    if ended.took_over then
        -- Unless the last holder's release has arrived since: see fencegate.record_late_release.
        ended.took_over := exists (
            select from fencegate.ended_lease e
             where e.fence = ended.name and e.outcome = 'expired' and e.taken_over_at >= ended.granted_at);
    end if;
    if ended.holder is null or outcome is null
       or outcome = 'released' and not is_job and fencegate.is_brief(ended) then
        return;
    end if;
    if ended.once is not null then
        if fencegate.is_completed(ended) then
            outcome := 'released';
        elsif outcome = 'released' and fencegate.known_failure(ended.name, ended.holder) is not null then
            outcome := 'failed';
        end if;
    end if;
    if fencegate.is_scheduled_run(ended) then
        select s.begun_for into scheduled_for from fencegate.schedule s where s.fence = ended.name;
        if outcome = 'released' then
            perform fencegate.store_success(ended);
        end if;
    elsif ended.ttl is null and ended.service = successor then
        -- See fencegate.record_late_release.
        release_due_at := least(fencegate.lease_end(ended), now + interval '2 s');
    end if;
    insert into fencegate.ended_lease (fence, number, service, label, granted_at, ended_at, outcome,
                                       exit_code, job, taken_over_at, holder, release_due_at, scheduled_for)
    values (ended.name, ended.number, ended.service, ended.label, ended.granted_at,
            ended_at, outcome, exit_code, is_job, case when successor is not null then now end,
            case when is_job or release_due_at > now then ended.holder end, release_due_at, scheduled_for)
    returning id into entry;
    perform fencegate.prune_history(ended.name, outcome, entry % 1000 = 0);
end;
$$;
