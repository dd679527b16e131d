-- Returns whether a text can be the name of a fence: 1 to 200 bytes without slashes and control characters, and not `.` or `..`.
-- `src/types/name.rs` has the same rule.
create or replace function fencegate.is_fence_name(name text) returns boolean
    language sql stable parallel safe
    return name is not null and octet_length(name) between 1 and 200
        and name not in ('.', '..') and name collate "C" !~ '[/\x01-\x1f\x7f]'
        -- WIN1252 and similar encodings have letters in this range. In SQL_ASCII, a pattern sees the bytes of
        -- UTF-8, and many letters have a byte in it.
        and (name !~ '[\u0080-\u009f]' or getdatabaseencoding() ~ '^(WIN|KOI8)'
             or getdatabaseencoding() = 'SQL_ASCII' and name !~ '\xc2[\x80-\x9f]');
