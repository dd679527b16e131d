-- Shortens a user's text, and replaces control characters, which could add lines to a report. In some
-- encodings, [[:cntrl:]] would match letters or parts of them: see is_fence_name.
create or replace function fencegate.printable(content text) returns text
    language sql stable parallel safe
    return regexp_replace(fencegate.shorten(content, 200) collate "C",
                          case when getdatabaseencoding() = 'SQL_ASCII' then '[\x01-\x1f\x7f]|\xc2[\x80-\x9f]'
                               when getdatabaseencoding() ~ '^(WIN|KOI8)' then '[\x01-\x1f\x7f]'
                               else '[[:cntrl:]]' end, ' ', 'g');
