-- Returns the custom settings, such as app.region, that the database's own SQL may read. Postgres cannot list
-- custom settings. A name too many does no harm.
create or replace function fencegate.custom_setting_names() returns setof text
    language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off
as $$
declare
    first_user_oid constant oid := 16384;
begin
    return query
    with code (source, tree) as (
        select prosrc, concat(prosqlbody, proargdefaults) from pg_proc
         where oid >= first_user_oid and pronamespace <> 'fencegate'::regnamespace
         union all select null, adbin::text from pg_attrdef
         union all select null, typdefaultbin::text from pg_type where typtype = 'd'
         union all select null, conbin::text from pg_constraint where contype = 'c'
         union all select null, concat(polqual, polwithcheck) from pg_policy
         union all select null, concat(ev_qual, ev_action) from pg_rewrite where oid >= first_user_oid
         union all select null, tgqual::text from pg_trigger where not starts_with(tgname, 'fencegate_')
    )
    select distinct name from code, fencegate.setting_names_in(source, tree) name where name !~* '^fencegate\.';
end;
$$;
