-- Adds a token to the setting fencegate.token of this transaction, where triggers of protected tables find it. Spaces separate the tokens.
-- It is a single expression, so that Postgres inlines it.
create or replace function fencegate.add_token(token text) returns text
    language sql volatile
    return set_config('fencegate.token', case
        when strpos(' ' || current_setting('fencegate.token', true) || ' ', ' ' || token collate "C" || ' ') > 0
        then current_setting('fencegate.token')
        else rtrim(token || ' ' || coalesce(current_setting('fencegate.token', true), '')) end, true);
