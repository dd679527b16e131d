-- This function gains an argument. The migration retire_lease_functions says why it is renamed.
do $$
declare
    privilege record;
begin
    if to_regprocedure('fencegate.force_release(text, bigint, text, text)') is null then
        return;
    end if;
    -- `pg_restore --clean` of an older backup leaves both functions of an earlier upgrade in place.
    drop function if exists fencegate.force_release_v2,
        fencegate.force_release(text, bigint, text, text, boolean);
    alter function fencegate.force_release(text, bigint, text, text) rename to force_release_v2;
    -- The old body refers to the function by its old name.
    create or replace function fencegate.force_release_v2(
        fence text, number bigint default null, reason text default null, forced_by text default null
    ) returns boolean
        language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
    as 'begin return fencegate.force_release(fence, number, reason, forced_by); end';

    -- Operators keep their right to call it. It gets its body later in this transaction.
    create function fencegate.force_release(
        fence text, number bigint, reason text, forced_by text, lease_only boolean
    ) returns boolean language sql return false;
    for privilege in
        select a.* from pg_proc p, aclexplode(p.proacl) a
         where p.oid = 'fencegate.force_release_v2'::regproc and a.grantee not in (0, p.proowner)
    loop
        execute format('grant execute on function fencegate.force_release to %s %s',
                       privilege.grantee::regrole,
                       case when privilege.is_grantable then 'with grant option' end);
    end loop;
end;
$$;
