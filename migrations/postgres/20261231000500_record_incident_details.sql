-- Who released a lease by force, and why.
alter table fencegate.ended_lease add column forced_by text, add column force_reason text;

-- The key of a row or record that one of the refused writes was meant for.
alter table fencegate.rejection add column key text;

-- Two functions get arguments for these columns. The migration retire_lease_functions says why they are renamed.
do $$
declare
    privilege record;
begin
    if to_regprocedure('fencegate.force_release(text, bigint)') is null then
        return;
    end if;
    alter function fencegate.record_rejections rename to record_rejections_v1;
    alter function fencegate.force_release rename to force_release_v1;
    -- The old body refers to the function by its old name.
    create or replace function fencegate.force_release_v1(fence text, number bigint default null)
        returns boolean
        language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
    as 'begin return fencegate.force_release(fence, number); end';

    -- Operators keep their right to call it. It gets its body later in this transaction.
    create function fencegate.force_release(fence text, number bigint, reason text, forced_by text)
        returns boolean language sql return false;
    for privilege in
        select a.* from pg_proc p, aclexplode(p.proacl) a
         where p.oid = 'fencegate.force_release_v1'::regproc and a.grantee not in (0, p.proowner)
    loop
        execute format('grant execute on function fencegate.force_release to %s %s', privilege.grantee::regrole,
                       case when privilege.is_grantable then 'with grant option' end);
    end loop;
end;
$$;
