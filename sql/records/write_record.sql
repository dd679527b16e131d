-- Writes one record without a condition, for the gateway, at about 60 % of the cost of
-- fencegate.write_records. Call it in a transaction that does nothing else.
create or replace function fencegate.write_record(
    token_fence text, token_number bigint, token_holder bytea, record_key text, content bytea, record_type text,
    out outcome text, out item int, out version bigint, out existed boolean, out current bigint, out fence text, out key text
)
    language plpgsql volatile
    set search_path = pg_catalog, pg_temp
    -- After that the gateway calls fencegate.write_records, which does not wait for a locked record.
    set lock_timeout = '50ms'
    set plan_cache_mode = force_generic_plan
    set enable_seqscan = off
as $$
#variable_conflict use_column
declare
    present record;
    setting text;
begin
    if current_setting('transaction_isolation') not like 'read %' then
        raise exception 'fencegate.write_record needs a read committed transaction'
            using errcode = 'invalid_transaction_state', hint = 'begin isolation level read committed';
    end if;
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        setting := set_config('synchronous_commit', 'on', true);
    end if;
    if current_setting('client_min_messages') = 'error' then
        -- The client has to learn it if the commit does not wait for a synchronous standby to the end.
        setting := set_config('client_min_messages', 'warning', true);
    end if;
    item := 1;

    -- As in fencegate.admits, but a write never waits here: while the token is being replaced, the gateway tries again.
    if not pg_try_advisory_xact_lock_shared(fencegate.token_lock(token_holder)) then
        outcome := 'busy';
        return;
    end if;
    select t.number, t.holder = token_holder as is_current, t.server_run = fencegate.server_run() as is_renewed into present
      from fencegate.current_token t where t.name = token_fence;
    if (present.is_current and present.is_renewed) is not true then
        outcome := case when present.is_current then 'not-renewed' else 'stale' end;
        current := present.number;
        return;
    end if;

    item := null;
    insert into fencegate.record as r (fence, key, value, content_type, version, token)
    values (token_fence, record_key, content, record_type, fencegate.new_version(), token_number)
    on conflict (fence, key) do update
        set value = excluded.value, content_type = excluded.content_type, version = greatest(excluded.version, r.version + 1),
            token = excluded.token, updated_at = clock_timestamp()
    returning 'written', r.version, r.xmax <> 0, r.fence, r.key into outcome, version, existed, fence, key;
end;
$$;
