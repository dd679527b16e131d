-- Earlier migrations have renamed these functions instead of dropping them. The last release calls none.
do $$
declare
    signatures text := (
        select string_agg(p.oid::regprocedure::text, ', ') from pg_proc p
         where p.pronamespace = 'fencegate'::regnamespace
           and p.proname in ('take_v1', 'take_as_owner_v1', 'acquire_many_v1', 'acquire_many_as_owner_v1',
                             'release_v1', 'release_as_owner_v1', 'replace_tokens_v1', 'skip_reason_v1',
                             'acquire_once_for_v1', 'acquire_once_for_v2', 'begin_run_v1', 'begin_run_v2',
                             'record_rejections_v1', 'force_release_v1', 'protect_v1', 'protect_v2',
                             'use_token'));
    dependents text;
begin
    if signatures is not null then
        execute 'drop routine ' || signatures;
    end if;
exception when dependent_objects_still_exist then
    get stacked diagnostics dependents = pg_exception_detail;
    raise exception 'nothing was changed, because objects of yours use functions that the upgrade replaces: %. '
                    'Drop these objects, migrate, and create them again, without _v1 or _v2 in any name',
                    replace(dependents, e'\n', '; ')
        using errcode = 'dependent_objects_still_exist';
end;
$$;
