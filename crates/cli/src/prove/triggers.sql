-- Triggers of `fencegate prove`. Their functions are temporary, so Postgres drops both when the session that
-- created them ends, for whatever reason, unless they are too many for one transaction: see drop_triggers.sql.
--
-- They report with notifications, which Postgres delivers only if their transaction commits, in the order of
-- the commits. The stopped transaction shows its state before that by advisory locks of the class 741103.

-- Stops a write before it reads or locks a row. The write has to pass two advisory locks: the one of its
-- table, which `prove` holds until it has chosen a write, and the one of its session, which `prove` holds
-- while that write is stopped.
create function pg_temp.stop_write() returns trigger
    language plpgsql set lock_timeout = 0 set search_path = pg_catalog
as $$
declare
    root regclass := coalesce(pg_partition_root(tg_relid), tg_relid);
    table_key int := root::oid::bigint::bit(32)::int;
    -- How often all tables have been read. Unknown counts as often.
    scans bigint := 9223372036854775807;
    -- How often this session has read this table.
    own_scans bigint := (
        select pg_stat_get_xact_numscans(tg_relid) + coalesce(sum(pg_stat_get_xact_numscans(i.indexrelid)), 0)
          from pg_index i where i.indrelid = tg_relid);
    -- The table and own_scans at the previous write, until the stopped transaction changes a row.
    attempt bigint[] := nullif(current_setting('fencegate_prove.attempt', true), '');
begin
    if not pg_try_advisory_lock_shared(741101, table_key) then
        -- Other open sessions have not reported their reads yet, and Postgres 14 reports late.
        perform pg_stat_clear_snapshot();
        if current_setting('server_version_num')::int >= 150000 and current_setting('track_counts')::boolean
            and not exists (
                select from pg_stat_activity a where a.datname = current_database() and a.usesysid is not null
                   and a.pid <> pg_backend_pid() and a.application_name <> 'fencegate')
        then
            select sum(s.seq_scan + coalesce(s.idx_scan, 0)) into scans
              from (select schemaname, seq_scan, idx_scan from pg_stat_user_tables union all
                    select schemaname, seq_scan, idx_scan from pg_stat_xact_user_tables) s
             where s.schemaname <> 'fencegate';
        end if;
        perform pg_advisory_lock_shared(741101, table_key);
    end if;
    perform pg_advisory_unlock_shared(741101, table_key);

    if not pg_try_advisory_lock_shared(741102, pg_backend_pid()) then
        perform set_config('fencegate_prove.scans', scans::text, true);
        perform set_config('fencegate_prove.attempt', array[table_key, own_scans]::text, true);
        perform pg_advisory_xact_lock_shared(741103, 1);
        if current_setting('transaction_isolation') in ('repeatable read', 'serializable') and not exists (
            select from pg_locks l where l.pid = pg_backend_pid() and l.relation = tg_relid
               and l.mode in ('AccessShareLock', 'RowShareLock'))
        then
            perform pg_advisory_xact_lock_shared(741103, 3);
        end if;
        perform pg_advisory_lock_shared(741102, pg_backend_pid());
    elsif attempt[1] = table_key and tg_op = 'UPDATE' then
        -- The previous write has scanned the table once, and changed nothing. If the application has read the
        -- table since, this is the retry of a compare-and-swap, which is not late.
        if own_scans > attempt[2] + 1 then
            perform set_config('fencegate_prove.scans', '', true);
        end if;
        perform set_config('fencegate_prove.attempt', array[table_key, own_scans]::text, true);
    end if;
    perform pg_advisory_unlock_shared(741102, pg_backend_pid());

    perform pg_notify('fencegate_prove_write', jsonb_build_object(
        'session', pg_backend_pid(),
        'transaction', pg_current_xact_id()::text,
        'table', root,
        'statement', left(current_query(), 1000))::text);
    return null;
end;
$$;

-- Reports a changed row, and before it its source: what the rows of a statement have in common. The arguments
-- are the columns of the primary key, and those that the fingerprint leaves out.
create function pg_temp.report_change() returns trigger
    language plpgsql set search_path = pg_catalog
as $$
declare
    old_row jsonb := case when tg_op <> 'INSERT' then to_jsonb(old) end;
    new_row jsonb := case when tg_op <> 'DELETE' then to_jsonb(new) end;
    scans bigint := nullif(current_setting('fencegate_prove.scans', true), '');
    root regclass := coalesce(pg_partition_root(tg_relid), tg_relid);
    content jsonb := nullif(coalesce(new_row, old_row) - tg_argv[1]::text[], '{}');
    context text;
    statement text;
    source jsonb;
    source_id bigint;
    change jsonb;
begin
    if scans is not null then
        perform set_config('fencegate_prove.attempt', '', true);
        perform pg_advisory_xact_lock_shared(741103, 2);
    end if;
    -- Contains the statement if a function executes it, unless the function is written in SQL.
    get diagnostics context = pg_context;
    if split_part(context, E'\n', 2) not like 'SQL function %' then
        -- Postgres does not escape the statement's own quotes, so only the caller's line marks its end.
        statement := coalesce(
            substring(context from 'SQL statement "(.*?)"\n(?:PL/|SQL statement "|SQL function ")'),
            current_query());
    end if;
    source := jsonb_build_object(
        'table', root,
        'session', pg_backend_pid(),
        'operation', lower(tg_op),
        'key', tg_argv[0]::text[],
        -- A part of a statement could look harmless although the whole is not.
        'statement', case when octet_length(statement) <= 3000 then statement else '' end,
        'scans', scans,
        -- The arguments are those of sql/protections/trigger_arguments.sql.
        'lacks_token', coalesce(current_setting('fencegate.token', true), '') = '' and exists (
            select from pg_trigger t where t.tgrelid = tg_relid and t.tgargs = E'any\\000\\000optional\\000'));
    source_id := hashtextextended(source::text, 0);
    -- Postgres delivers equal notifications of a transaction only once.
    perform pg_notify('fencegate_prove_source', jsonb_build_array(source_id, source)::text);

    -- In the order of RowNotification.
    change := jsonb_build_array(
        source_id,
        case when tg_op <> 'UPDATE' then hashtextextended(content::text, root::bigint) end,
        case when tg_op <> 'INSERT' then hashtextextended(old.ctid::text, tg_relid::bigint) end,
        case when tg_op <> 'DELETE' then hashtextextended(new.ctid::text, tg_relid::bigint) end,
        (select string_agg(k.name || ' ' || left(coalesce(new_row, old_row) ->> k.name, 60), ', ')
           from unnest(tg_argv[0]::text[]) k (name)),
        (select coalesce(jsonb_object_agg(c.name, array[left(c.before, 60), left(c.after, 60)]), '{}')
           from (select k.name, old_row ->> k.name as before, new_row ->> k.name as after
                   from jsonb_object_keys(coalesce(new_row, old_row)) k (name)
                  where old_row -> k.name is distinct from new_row -> k.name limit 20) c));
    -- Postgres refuses longer notifications.
    if octet_length(change::text) >= 8000 then
        change := jsonb_set(change, '{-1}', '{}');
    end if;
    perform pg_notify('fencegate_prove_row', change::text);
    return null;
end;
$$;
