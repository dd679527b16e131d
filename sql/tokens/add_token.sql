-- Adds a token to the setting fencegate.token of this transaction, where triggers of protected tables find
-- it. Spaces separate the tokens. It is a single expression, so that Postgres inlines it.
--
-- A lock of a thousand fences calls it as often, with an ever longer setting. So it copies the setting as few
-- times as possible, and calls no function that decodes its characters, such as rtrim.
create or replace function fencegate.add_token(token text) returns text
    language sql volatile
    return set_config('fencegate.token', case
        when strpos(current_setting('fencegate.token', true), token collate "C") > 0
         and strpos(' ' || current_setting('fencegate.token', true) || ' ',
                    ' ' || token collate "C" || ' ') > 0
        then current_setting('fencegate.token')
        else coalesce(token || ' ' || nullif(current_setting('fencegate.token', true), ''), token) end, true);
