-- Makes a lease of any lock service the run of a job for a scheduled time. Returns false, and changes nothing,
-- if the time is not due (see fencegate.run_state), or if the token is not current.
--
-- Such a lease has `once` of zero: it is a job, and reserves nothing. The next acquisition resets that.
create or replace function fencegate.begin_run(
    fence text, token text, scheduled_for timestamptz, backfill boolean default false,
    exactly_once boolean default false
) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off
as $$
declare
    runs bigint;
begin
    if pg_is_in_recovery() then
        perform fencegate.refuse_standby();
    end if;
    perform fencegate.require_lease_privilege();
    perform fencegate.require_token(fence, token), fencegate.require_scheduled_time(scheduled_for);
    perform from fencegate.current_token t
      where t.holder = fencegate.token_hash(token) and t.name = fence collate "POSIX" for no key update;
    -- In a later statement, which sees the release of the last run.
    if not found or fencegate.run_state(fence, scheduled_for, backfill) <> 'due' then
        return false;
    end if;
    perform fencegate.prepare_handover();
    update fencegate.current_token t set once = '0' where t.name = fence collate "C";
    insert into fencegate.schedule (fence, begun_for) values (begin_run.fence, scheduled_for)
    on conflict on constraint schedule_pkey do update set begun_for = excluded.begun_for;
    insert into fencegate.latest_run as l (fence, holder, exactly_once)
    values (begin_run.fence, fencegate.token_hash(token), begin_run.exactly_once is true)
    on conflict on constraint latest_run_pkey do update
        set holder = excluded.holder, exactly_once = excluded.exactly_once, reason = null,
            run_count = l.run_count + 1
      where l.holder <> excluded.holder
    returning l.run_count into runs;
    if runs % 1000 = 0 then
        perform fencegate.prune_runs(fence);
    end if;
    return true;
end;
$$;
