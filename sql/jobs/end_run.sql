-- The work of fencegate.end_run. It reads the verdict from what the release has stored, so the verdict cannot
-- disagree with the history. Like fencegate.release_as_owner, it may raise 55P03.
create or replace function fencegate.end_run_as_owner(
    fence text, token text, failed boolean, exit_code int, called_complete boolean, end_writers boolean,
    left_open text, out reason text, out lease text
)
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    -- A sequence has no index. The penalty for scanning it would make Postgres compile that query at each call.
    set enable_seqscan = off set jit = off
as $$
declare
    hash bytea := fencegate.token_hash(token);
    keeps_lease boolean := left_open is not null and end_writers is false;
    unbroken fencegate.current_token;
    has_left_write boolean;
    first_reason text;
begin
    perform fencegate.require_lease_privilege();
    -- A rollback of this call does not undo the termination of a writer. So it must not undo the finding,
    -- or a retry would see no open transaction, and store a success.
    if left_open = 'write' and not keeps_lease then
        perform setval('fencegate.last_open_write', fencegate.token_lock(hash));
    end if;
    select w.last_value = fencegate.token_lock(hash) or left_open = 'write' into has_left_write
      from fencegate.last_open_write w;
    if keeps_lease then
        if left_open = 'write' and not fencegate.has_succeeded(fence, token) then
            perform fencegate.refuse_release(fence);
        end if;
        perform fencegate.prepare_handover(), fencegate.require_durable_commit();
        -- The token stays current. These row locks make a takeover and fencegate.complete wait for the
        -- verdict.
        select * into unbroken from fencegate.current_token t
         where t.holder = hash and t.name = fence collate "POSIX"
           and fencegate.is_renewable(t, fencegate.server_run()) for no key update;
        perform from fencegate.latest_run l
          where l.fence = end_run_as_owner.fence collate "C" and l.holder = hash for no key update;
    end if;
    reason := case when fencegate.has_succeeded(fence, token) then 'completed'
                   when failed or exit_code <> 0 then 'work-failed'
                   when keeps_lease and unbroken.holder is null then 'lease-lost'
                   when called_complete then 'not-completed'
                   else coalesce(fencegate.known_failure(fence, hash),
                                 case when has_left_write then 'open-transaction' else 'returned' end) end;
    if keeps_lease then
        if reason = 'returned' and fencegate.is_scheduled_run(unbroken) then
            perform fencegate.store_success(unbroken);
        end if;
        lease := 'held';
    else
        -- A failure alone makes no lease a job: a gateway ends any lease here whose work has failed.
        lease := case when fencegate.release_as_owner(fence, token, end_writers, unused => false,
                                                      job => failed is not true,
                                                      failed => reason <> 'returned', exit_code => exit_code)
                      then 'released' else 'over' end;
        -- No transaction of the run can commit any more. One may have committed since the first check.
        if reason <> 'returned' or lease = 'over' then
            reason := case when fencegate.has_succeeded(fence, token) then 'completed'
                           when fencegate.was_released(fence, hash) then 'returned'
                           when lease = 'over' and reason <> 'work-failed' then 'lease-lost'
                           else reason end;
        end if;
    end if;
    -- A repeated call finds the lease over, which was not the reason.
    update fencegate.latest_run l set reason = coalesce(l.reason, end_run_as_owner.reason)
     where l.fence = end_run_as_owner.fence collate "C" and l.holder = hash
    returning l.reason into first_reason;
    if found then
        reason := first_reason;
    elsif lease = 'released' or unbroken.holder is not null then
        -- A run without a scheduled time has not called fencegate.begin_run.
        insert into fencegate.latest_run (fence, holder, exactly_once, reason)
        values (end_run_as_owner.fence, hash, false, end_run_as_owner.reason)
        on conflict on constraint latest_run_pkey do update
            set holder = excluded.holder, exactly_once = false, reason = excluded.reason;
    end if;
end;
$$;

-- Releases a job's lease, writes the history, and returns the verdict. The job need not have a scheduled
-- time. A repeated call returns the same verdict, also after the lease was lost, and the same reason until
-- the job's next run begins. After fencegate.reopen and another run, the verdict can change, too. The first
-- reason that fits applies:
--
--   succeeded  completed         a transaction of the run has committed fencegate.complete
--   failed     work-failed       the client reports `failed`, or an `exit_code` other than 0
--   failed     lease-lost        the lease was taken over, released by force, or broken by a failover
--   failed     not-completed     the run is `exactly_once`, or the client reports that it `called_complete`
--   failed     open-transaction  a transaction that has written is still open after half a second
--   succeeded  returned          otherwise
--
-- `detail` is a sentence for the client's error. `lease` is `released`, or `over` if it was lost or released
-- before.
--
-- With `end_writers => false`, an open transaction is not disconnected. `lease` is then `held`, and the
-- client releases it later. If that transaction has written, and the run is not completed, there is no
-- verdict yet: the call fails with object_in_use.
create or replace function fencegate.end_run(
    fence text, token text, failed boolean default false, exit_code int default null,
    called_complete boolean default false, end_writers boolean default true,
    out verdict text, out reason text, out detail text, out lease text
)
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    left_open text;
    writers text;
begin
    if pg_is_in_recovery() then
        perform fencegate.refuse_standby();
    end if;
    -- Before any session is disconnected, which would hide what it had written.
    left_open := fencegate.left_open(fence, token, waits_for_readers => end_writers);
    begin
        select * into reason, lease from fencegate.end_run_as_owner(
            fence, token, failed, exit_code, called_complete, end_writers, left_open);
    exception when lock_not_available then
        get stacked diagnostics writers = pg_exception_detail;
        if not fencegate.end_own_sessions(writers) then
            raise;
        end if;
        select * into reason, lease from fencegate.end_run_as_owner(
            fence, token, failed, exit_code, called_complete, end_writers, left_open);
    end;
    verdict := case when reason in ('completed', 'returned') then 'succeeded' else 'failed' end;
    detail := format('the job "%s" ', fence) || case
        when verdict = 'succeeded' then 'has succeeded'
        when reason = 'work-failed' then 'has failed: run it again'
        when reason = 'lease-lost' then 'lost its lease before a success was stored: run it again'
        when reason = 'open-transaction'
        then 'left a transaction open that had written: commit before it returns'
        when called_complete then 'called complete, but that transaction did not commit: run it again'
        else 'is declared exactly once, but did not commit a transaction that calls complete: run it again'
    end;
end;
$$;
