-- Like `left`, but never cuts a character apart. In the encoding SQL_ASCII, `left` counts bytes, and a client
-- that uses UTF-8 cannot read a row with half a character. There, the result has at most `max_length` bytes.
create or replace function fencegate.shorten(content text, max_length int) returns text
    language sql stable parallel safe
    return case when octet_length(content) <= max_length then content
                when getdatabaseencoding() <> 'SQL_ASCII' then left(content, max_length)
                -- Removes the character to which the first byte beyond the limit belongs.
                else regexp_replace(left(content, max_length + 1) collate "C",
                                    '[^\x80-\xbf]?[\x80-\xbf]*$', '') end;
