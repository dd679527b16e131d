-- Waits until no transaction writes under the token whose hash is `holder`, and returns true. It then holds
-- the token's advisory lock exclusively, which blocks new writers until this transaction ends.
--
-- The token is about to be replaced, so the wait is short:
-- 1. A writer that is still in the same transaction after half a second has its session terminated.
-- 2. After two seconds, every writer's session is terminated. Until then, sessions that run one short
--    transaction after another are spared, because a gateway's sessions also write for other fences.
-- 3. After about four seconds, it raises lock_not_available, before the callers' own timeouts.
-- A statement_timeout below four seconds shortens all of these times in proportion.
--
-- For a takeover, pass the fence's row as `seen`. If the holder has renewed its lease since, or the token has
-- changed, the function returns false, and terminates no further sessions.
--
-- Its callers run it as the owner of the schema, who may lack the right to terminate a session. If the
-- session's login role has that right, it raises lock_not_available at once, with the key of the advisory
-- lock as the error's detail. The caller passes that key to fencegate.end_own_sessions, and retries.
create or replace function fencegate.end_writers(holder bytea, seen fencegate.current_token default null) returns boolean
    language plpgsql volatile set search_path = pg_catalog, pg_temp set lock_timeout = '500ms'
as $$
declare
    key bigint := fencegate.token_lock(holder);
    fence text := fencegate.fence_of_token(holder);
    pause interval := least('500 ms', nullif(current_setting('statement_timeout'), '0')::interval / 8);
    give_up timestamptz := clock_timestamp() + 7 * pause;
    end_all timestamptz := clock_timestamp() + 4 * pause;
    writer int;
    transaction text;
    earlier_transactions text[] := '{}';
    transactions text[];
begin
    perform set_config('lock_timeout', ceil(extract(epoch from pause) * 1000)::text, true);
    loop
        if seen.name is not null and not exists (
               select from fencegate.current_token t
                where t.name = seen.name and t.holder = seen.holder and t.generation = seen.generation
                  and t.expires_at is not distinct from seen.expires_at) then
            return false;
        end if;
        transactions := '{}';
        for writer, transaction in
            select w.pid, w.transaction from fencegate.writers(key) w
        loop
            transactions := transactions || transaction;
            continue when transaction <> all (earlier_transactions) and clock_timestamp() < end_all;
            begin
                -- The old holder reacts to its broken connection with a release. This lock makes that release
                -- wait for the takeover, so that it reports the lease as lost.
                perform pg_try_advisory_xact_lock_shared(fencegate.takeover_lock(holder));
                if pg_terminate_backend(writer) then
                    raise log 'fencegate: ended session %, which still wrote under a lease that is over, '
                              'of the fence "%"', writer, fence;
                end if;
            exception when insufficient_privilege then
                if session_user <> current_user
                   and pg_has_role(session_user, (select a.usesysid from pg_stat_get_activity(writer) a), 'usage') then
                    raise log 'fencegate: session % still writes under a lease that is over, of the fence '
                              '"%": the role % will end it', writer, fence, session_user;
                    raise exception 'the last holder''s transaction is still open'
                        using errcode = 'lock_not_available', detail = key, hint = 'Try again after its end.'
                            || coalesce(' To have fencegate end it: ' || fencegate.missing_grant(), '');
                end if;
                raise log 'fencegate: session % still writes under a lease that is over, of the fence "%", '
                          'and % may not end it: pg_signal_backend allows that, but not for superusers',
                          writer, fence, current_user;
            end;
        end loop;
        earlier_transactions := transactions;
        begin
            perform fencegate.lock_token(holder);
            return true;
        exception when lock_not_available then
            if clock_timestamp() > give_up then
                raise exception 'the last holder''s transaction is still open'
                    using errcode = 'lock_not_available', hint = 'Try again after its end. '
                        || coalesce('To end it: select pg_terminate_backend(' || writer || ')'
                                    || coalesce('. To have fencegate do that: ' || fencegate.missing_grant(), ''),
                                    'If it is prepared: see pg_prepared_xacts');
            end if;
        end;
    end loop;
end;
$$;
