-- Returns the SHA-256 of the token that was last added to the setting fencegate.token. Nearly all writes need
-- only this token. The result is null while fencegate.record_arrival is due, so that no shortcut skips it.
-- It is a single expression, so that Postgres inlines it.
create or replace function fencegate.newest_hash() returns bytea
    language sql stable
as $$
    select case when current_setting('fencegate.arrival', true) is distinct from 'pending'
                then fencegate.token_hash(split_part(current_setting('fencegate.token', true), ' ', 1)) end;
$$;
