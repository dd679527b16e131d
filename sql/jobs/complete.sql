-- Stores the success of a scheduled run in the job's own last transaction. If that commits, the time is done,
-- even if the process dies before its release. If it is rolled back, or lost in a failover, so is the success.
--
-- It enters the fence, and raises the errors of fencegate.enter. It raises ZF008 if an earlier transaction
-- has completed the run, so a retry after a lost response is rolled back. The lease goes on until
-- fencegate.end_run.
--
--   begin; insert into bill ...; select fencegate.complete('nightly', $1); commit;
create or replace function fencegate.complete(fence text, token text) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
begin
    perform fencegate.require_lease_privilege();
    perform fencegate.enter(fence, token);
    perform fencegate.complete_run(fence, fencegate.token_hash(fencegate.token_for(fence, token)));
    -- The same test as in fencegate.enter. It is no error here, because the job may have nothing to write.
    if transaction_timestamp() = statement_timestamp()
       and fencegate.is_lone_enter(replace(lower(current_query() collate "C"), 'complete', 'enter')) then
        raise warning 'fence "%": complete outside a transaction block stores the success even if your '
                      'writes fail. Call it between begin and commit, together with them', fence;
    end if;
    return true;
end;
$$;
