-- Returns the custom settings, such as app.region, that a function's source or a parse tree may read. These are
-- its strings with a dot, which it may pass to `current_setting` through another function.
--
-- Callers pass parse trees, because Postgres locks an object's tables to print its SQL. A tree has the bytes of
-- a string after four bytes of its length, and 46 is the dot.
create or replace function fencegate.setting_names_in(source text, tree text) returns setof text
    language plpgsql stable set search_path = pg_catalog, pg_temp
as $$
begin
    return query
    with string (value) as (
        select quoted[1] collate "C"
          from regexp_matches(source collate "C", '[''$]([^''$\s]+)(?=[''$])', 'g') quoted
         where source like '%.%'
         union all
        select (select convert_from(string_agg(set_byte('\x00', 0, byte::int), '' order by place),
                                    getdatabaseencoding())
                  from string_to_table(bytes[1], ' ') with ordinality b (byte, place))
          from regexp_matches(tree collate "C",
                              ':consttype (?:25|1043) [^[}]*\[(?: -?\d+){4} ([^]]+) \]', 'g') bytes
         where bytes[1] like '% 46 %'
    )
    select value collate "default" from string where value ~ '^(\w|[^[:ascii:]])+(\.(\w|[^[:ascii:]])+)+$';
end;
$$;
