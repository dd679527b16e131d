-- Returns the custom settings, such as app.region, that the database's own SQL may read. Postgres cannot list
-- custom settings, so this takes each string with a dot from that SQL, which may pass it to `current_setting`
-- through another function. A name too many does no harm.
--
-- It reads parse trees, because Postgres locks an object's tables to print its SQL. A tree has the bytes of a
-- string after four bytes of its length, and 46 is the dot.
create or replace function fencegate.custom_setting_names() returns setof text
    language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off
as $$
declare
    first_user_oid constant oid := 16384;
begin
    return query
    with routine as (
        select * from pg_proc where oid >= first_user_oid and pronamespace <> 'fencegate'::regnamespace
    ), code (tree) as (
        select concat(prosqlbody, proargdefaults) from routine
         union all select adbin::text from pg_attrdef
         union all select typdefaultbin::text from pg_type where typtype = 'd'
         union all select conbin::text from pg_constraint where contype = 'c'
         union all select concat(polqual, polwithcheck) from pg_policy
         union all select concat(ev_qual, ev_action) from pg_rewrite where oid >= first_user_oid
         union all select tgqual::text from pg_trigger where not starts_with(tgname, 'fencegate_')
    ), string (value) as (
        select quoted[1] collate "C"
          from routine, regexp_matches(prosrc collate "C", '[''$]([^''$\s]+)(?=[''$])', 'g') quoted
         where prosrc ~ '\.'
         union
        select (select convert_from(string_agg(set_byte('\x00', 0, byte::int), '' order by place),
                                    getdatabaseencoding())
                  from string_to_table(bytes[1], ' ') with ordinality b (byte, place))
          from code, regexp_matches(tree collate "C",
                                    ':consttype (?:25|1043) [^[}]*\[(?: -?\d+){4} ([^]]+) \]', 'g') bytes
         where bytes[1] like '% 46 %'
    )
    select value collate "default" from string
     where value ~ '^(\w|[^[:ascii:]])+(\.(\w|[^[:ascii:]])+)+$' and value !~* '^fencegate\.';
end;
$$;
