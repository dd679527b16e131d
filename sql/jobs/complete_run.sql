-- The work of fencegate.complete, for a token with this SHA-256 that this transaction has entered.
create or replace function fencegate.complete_run(fence text, hash bytea) returns void
    language plpgsql volatile set enable_seqscan = off
as $$
declare
    run fencegate.current_token;
    reason text;
    -- The runs that this transaction has completed. It may complete them again.
    completed text := coalesce(current_setting('fencegate.completed', true), '');
begin
    select * into run from fencegate.current_token t where t.holder = hash and t.name = fence collate "POSIX";
    if not fencegate.is_scheduled_run(run) then
        raise exception 'fence "%": this lease has no scheduled time', fence
            using errcode = 'object_not_in_prerequisite_state',
                  hint = 'Only a run of once_for can be completed. Any other lease ends with its release.';
    end if;
    -- A verdict is final, also if fencegate.end_run has left the lease held.
    select l.reason into reason from fencegate.latest_run l
     where l.fence = complete_run.fence collate "C" and l.holder = hash for share;
    if reason not in ('completed', 'returned') then
        raise exception 'fence "%": this run has already ended as a failure', fence
            using errcode = 'object_not_in_prerequisite_state', hint = 'Roll back, and run the job again.';
    end if;
    if fencegate.store_success(run) then
        perform set_config('fencegate.completed', completed || ' ' || encode(hash, 'hex'), true);
    elsif strpos(completed, encode(hash, 'hex')) = 0 then
        raise exception
            'fence "%": the job is done already: an earlier transaction of this run has completed it', fence
            using errcode = 'ZF008', hint = 'Roll this transaction back, and do not retry it.';
    end if;
end;
$$;
