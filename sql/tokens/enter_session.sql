-- Lets this session write under the fence until fencegate.leave_session. It is for a statement that spans
-- transactions: a procedure that commits, `create index concurrently`. Returns true, or raises an error as
-- fencegate.enter does. Until then, the next holder disconnects the session even if it is idle, or has run
-- `discard all`.
--
-- Call both outside a transaction block. If the call's transaction is read-only or is rolled back, later
-- commands can undo its effect:
--   - After enter_session, `discard all` or pg_advisory_unlock_all() keeps a takeover from disconnecting
--     the session.
--   - After leave_session and then `discard all` or `vacuum`, a takeover may still disconnect the session.
--
-- Behind a pooler in transaction mode they guard nothing, and the next client of the connection would write
-- with the token.
create or replace function fencegate.enter_session(fence text, token text) returns boolean
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    -- With the whole text, even if the connection has it already: leave_session takes one copy away.
    tokens text := rtrim(token || ' ' || coalesce(current_setting('fencegate.token', true), ''));
begin
    -- With the caller's rights, because the owner of the schema may not see when this session began.
    perform fencegate.register_session(fence, token, fencegate.backend_start(pg_backend_pid()));
    return set_config('fencegate.token', tokens, false) is not null;
end;
$$;

-- Ends what fencegate.enter_session began. Returns whether the session had entered the fence.
create or replace function fencegate.leave_session(fence text, token text) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
declare
    tokens text := current_setting('fencegate.token', true) || ' ';
    place int := strpos(tokens, token || ' ');
    keys bigint[] := array(
        select fencegate.token_lock(fencegate.token_hash(t)) from string_to_table(token, ' ') t);
    had_entered boolean;
begin
    if place > 0 then
        tokens := rtrim(overlay(tokens placing '' from place for length(token) + 1));
        perform set_config('fencegate.token', tokens, false);
    end if;
    had_entered := (select bool_and(pg_advisory_unlock_shared(key)) from unnest(keys) key);
    perform fencegate.unregister_session(key) from unnest(keys) key;
    return had_entered;
end;
$$;
