-- The work of fencegate.release. Where the owner of the schema may not end a session that still writes, it
-- raises 55P03.
create or replace function fencegate.release_as_owner(
    fence text, token text, end_writers boolean, unused boolean,
    failed boolean default false, exit_code int default null, job boolean default false
) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off
as $$
declare
    hash bytea := fencegate.token_hash(token);
    -- Null for a lease that was not used: it must not count as a run that succeeded.
    outcome text := case when failed or exit_code <> 0 then 'failed'
                         when unused is not true then 'released' end;
    seen fencegate.current_token;
    next fencegate.current_token;
    is_broken boolean;
begin
    perform fencegate.require_lease_privilege();
    perform fencegate.require_token(fence, token);
    perform pg_advisory_xact_lock(fencegate.takeover_lock(hash));
    if not end_writers then
        perform fencegate.wait_for_writers(fence, token);
    end if;
    loop
        select * into seen from fencegate.current_token t
         where t.name = fence collate "C" and t.holder = hash;
        if not found then
            perform fencegate.require_durable_commit();
            perform fencegate.record_late_release(fence, hash, outcome, exit_code, job);
            return false;
        end if;
        is_broken := fencegate.is_renewable(seen, fencegate.server_run()) is not true;
        if is_broken and outcome = 'released' then
            outcome := 'failed';
        end if;
        next := seen;
        next.holder := null;
        next.ttl := null;
        next.lock_ttl := null;
        next.once := case when unused is not true then seen.once end;
        if fencegate.replace_token(seen, next) then
            perform fencegate.record_lease(seen, outcome, exit_code, job), fencegate.wake_next(fence);
            return not is_broken or fencegate.is_completed(seen);
        end if;
    end loop;
end;
$$;

-- Releases a lease, or returns false if it was over already. After the commit, nothing is written under the
-- token any more, not even by a delayed duplicate of an old request.
--
-- It also returns false for a broken lease, one that fencegate.renew would refuse: a failover or a restore may
-- have lost its writes. The fence is free then, and the history has a failure. A run that fencegate.complete
-- has stored is an exception, because its writes are there if its success is.
--
-- A fence that was acquired with `once` stays reserved, unless it was `unused`: then the job has not begun,
-- and another client may run it.
--
-- A transaction that still writes under the token is disconnected after half a second. With
-- `end_writers => false` it stays, and the call fails with object_in_use: the client has forgotten to commit.
--
-- `failed`, `exit_code` and `job` are for the view fencegate.history. An exit code implies a job, and one
-- other than 0 a failure.
--
-- A scheduled run ends in fencegate.end_run. If the caller reports a success and the run has failed, the
-- result is false. A call with neither `failed` nor `exit_code` may come from a `finally`, so it never stores
-- a success: it raises ZF009 where fencegate.needs_outcome.
create or replace function fencegate.release(
    fence text, token text, end_writers boolean default true, unused boolean default false,
    failed boolean default null, exit_code int default null, job boolean default false
) returns boolean
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    writers text;
    run record;
begin
    if pg_is_in_recovery() then
        perform fencegate.refuse_standby();
    end if;
    if (unused or failed or job) is not true and exit_code is null then
        if fencegate.release_idle(fence, token) then
            return true;
        end if;
    end if;
    if unused is not true and fencegate.is_running(fence, token) then
        if failed is null and exit_code is null and fencegate.needs_outcome(fence, token) then
            raise exception 'fence "%": the release of a scheduled run must state its outcome: pass '
                            'failed => false after a success, or failed => true', fence
                using errcode = 'ZF009', hint = 'The lease is still held, and nothing was recorded.';
        end if;
        if not end_writers and fencegate.left_open(fence, token, waits_for_readers => true) is not null then
            perform fencegate.refuse_release(fence);
        end if;
        run := fencegate.end_run(fence, token, failed, exit_code, end_writers => end_writers);
        return run.lease = 'released' and (run.verdict = 'succeeded' or run.reason = 'work-failed');
    end if;
    begin
        return fencegate.release_as_owner(fence, token, end_writers, unused, failed, exit_code, job);
    exception when lock_not_available then
        get stacked diagnostics writers = pg_exception_detail;
        if not fencegate.end_own_sessions(writers) then
            raise;
        end if;
        return fencegate.release_as_owner(fence, token, end_writers, unused, failed, exit_code, job);
    end;
end;
$$;
