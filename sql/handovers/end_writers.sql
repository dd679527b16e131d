-- Waits until no transaction writes under a token any more, and keeps new ones out until this transaction ends. The token's lease is
-- over, so sessions that still write after half a second are disconnected. For two seconds, a gateway's short transactions are
-- not: they write for other fences too. After four seconds it gives up, before the callers' own timeouts. A statement_timeout below four
-- seconds shortens all of these times.
--
-- With `seen`, the row of a lease that had expired, it returns false if the holder has renewed the lease since, and leaves its writers alone.
--
-- The owner of the schema may not be allowed to disconnect them. If the caller is, by its own role, the error names the token's advisory lock at
-- once, for fencegate.end_own_sessions.
create or replace function fencegate.end_writers(holder bytea, seen fencegate.current_token default null) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '500ms'
as $$
declare
    key bigint := fencegate.token_lock(holder);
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
                -- The holder answers the lost connection with a release, which has to come after this call.
                perform pg_try_advisory_xact_lock_shared(fencegate.takeover_lock(holder));
                if pg_terminate_backend(writer) then
                    raise log 'fencegate: ended session %, which still wrote under a lease that is over', writer;
                end if;
            exception when insufficient_privilege then
                if session_user <> current_user
                   and pg_has_role(session_user, (select a.usesysid from pg_stat_get_activity(writer) a), 'usage') then
                    raise exception 'the last holder''s transaction is still open'
                        using errcode = 'lock_not_available', detail = key, hint = 'Try again after its end.'
                            || coalesce(' To have fencegate end it: ' || fencegate.missing_grant(), '');
                end if;
                raise log 'fencegate: session % still writes under a lease that is over, and % may not end it: pg_signal_backend allows that, '
                          'but not for superusers', writer, current_user;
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
