-- In the encoding SQL_ASCII, earlier releases could store a part of a character of UTF-8, and every report
-- that read such a row failed. This removes the stray bytes from the texts that only describe something.
do $$
declare
    -- A whole character of several bytes, as RFC 3629 defines it, or else one stray byte.
    pattern constant text := '(?x) ( [\xc2-\xdf] [\x80-\xbf]
        | (?: \xe0 [\xa0-\xbf] | [\xe1-\xec\xee\xef] [\x80-\xbf] | \xed [\x80-\x9f] ) [\x80-\xbf]
        | (?: \xf0 [\x90-\xbf] | [\xf1-\xf3] [\x80-\xbf] | \xf4 [\x80-\x8f] ) [\x80-\xbf]{2}
        ) | [\x80-\xff]';
    place record;
begin
    if getdatabaseencoding() <> 'SQL_ASCII' then
        return;
    end if;
    for place in
        select t.name, unnest(t.columns) as column_name
          from (values ('current_token', array['service', 'label']),
                       ('ended_lease', array['service', 'label', 'forced_by', 'force_reason']),
                       ('rejection', array['fence', 'client', 'relation', 'key']),
                       ('lifted_protection', array['reason'])) t (name, columns)
    loop
        execute format($update$
            update fencegate.%1$I set %2$I = regexp_replace(%2$I, $1, '\1', 'g')
             where %2$I ~ '[\x80-\xff]' and %2$I <> regexp_replace(%2$I, $1, '\1', 'g')
        $update$, place.name, place.column_name) using pattern;
    end loop;
end;
$$;
