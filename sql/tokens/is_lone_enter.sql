-- Returns whether a message of the client consists of a call of fencegate.enter and nothing else but comments. Outside a transaction block its
-- transaction ends at once, so it guards nothing.
create or replace function fencegate.is_lone_enter(message text) returns boolean
    language sql immutable parallel safe
    return case
            -- Texts and names in quotes stay, because they can contain the signs of a comment.
            when strpos(message collate "C", '--') > 0 or strpos(message collate "C", '/*') > 0 then
                regexp_replace(message collate "C", '(''[^'']*''|"[^"]*")|/\*([^*]|\*+[^*/])*\*+/|--[^\n]*', '\1 ', 'g')
            else message end
        collate "C" ~* '^\s*select\s+(\*\s+from\s+)?("?fencegate"?\.)?"?enter"?\s*\(([^;()]|\([^;()]*\))*\)\s*;?\s*$';
