-- The functions of this folder that programs may call.
grant execute on routine
    fencegate.acquire, fencegate.acquire_many, fencegate.acquire_slot, fencegate.take, fencegate.repeat_grant,
    fencegate.renew, fencegate.renew_many, fencegate.lease_ttl, fencegate.release
to public;

-- Public functions and views call these with the program's own rights.
grant execute on function
    fencegate.acquire_free, fencegate.acquire_as_owner, fencegate.acquire_many_as_owner,
    fencegate.acquire_slot_as_owner, fencegate.take_as_owner, fencegate.release_idle,
    fencegate.release_as_owner, fencegate.refuse_standby
to public;

-- Only `fencegate doctor` calls this directly.
grant execute on function fencegate.require_lease_privilege to public;

-- Functions of an earlier release that a migration has renamed: a user's view or function may call them.
do $$
declare
    kept regprocedure;
begin
    for kept in
        select p.oid from pg_proc p
         where p.pronamespace = 'fencegate'::regnamespace
           and p.proname in ('take_v1', 'acquire_many_v1', 'release_v1', 'acquire_once_for_v1',
                             'begin_run_v1', 'skip_reason_v1', 'acquire_once_for_v2', 'begin_run_v2',
                             'protect_v1', 'protect_v2')
    loop
        execute format('grant execute on function %s to public', kept);
    end loop;
end;
$$;
