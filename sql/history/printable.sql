-- Shortens a user's text, and replaces control characters, which could add lines to a report. In SQL_ASCII, a
-- pattern sees the bytes of UTF-8, and [[:cntrl:]] would match parts of letters.
create or replace function fencegate.printable(content text) returns text
    language sql stable parallel safe
    return regexp_replace(fencegate.shorten(content, 200) collate "C",
                          case when getdatabaseencoding() = 'SQL_ASCII' then '[\x01-\x1f\x7f]|\xc2[\x80-\x9f]'
                               else '[[:cntrl:]]' end, ' ', 'g');
