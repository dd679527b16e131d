-- Returns whether a text consists of several tokens, separated by spaces: those of a lease of several fences.
create or replace function fencegate.is_token_list(tokens text) returns boolean
    language sql immutable parallel safe
    return strpos(tokens collate "C", ' ') > 0
       and (select bool_and(fencegate.is_token(token)) from string_to_table(tokens collate "C", ' ') token);
