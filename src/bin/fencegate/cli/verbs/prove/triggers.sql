-- Triggers of `fencegate prove`. Their functions are temporary, so Postgres drops both when the session that created them ends, for whatever reason.

-- Stops a write before it reads or locks a row. The write has to pass two advisory locks: the one of its table, which `prove` holds until it has
-- chosen a write, and the one of its session, which `prove` holds while that write is stopped.
create function pg_temp.stop_write() returns trigger
    language plpgsql set lock_timeout = 0
as $$
declare
    table_key int := tg_relid::bigint::bit(32)::int;
    is_stopped boolean;
    -- By table: how often it was read, and how often by this session.
    reads jsonb;
    read jsonb;
    own bigint;
begin
    if not pg_try_advisory_lock_shared(741101, table_key) then
        -- Unknown counts as often. Other open sessions have not reported their reads yet. Postgres 14 reports late, and partitions are counted
        -- one by one.
        select jsonb_object_agg(t.tgrelid, jsonb_build_array(
                   case when current_setting('server_version_num')::int >= 150000 and pg_partition_root(t.tgrelid) is null and not exists (
                            select from pg_stat_activity a where a.datname = current_database() and a.usesysid is not null
                               and a.pid <> pg_backend_pid() and a.application_name <> 'fencegate')
                        then s.reported + s.own else 9223372036854775807 end,
                   case when pg_partition_root(t.tgrelid) is null then s.own end)) into reads
          from pg_trigger t cross join lateral (
              select sum(pg_stat_get_numscans(r.relation)) as reported, sum(pg_stat_get_xact_numscans(r.relation)) as own
                from (select t.tgrelid union all select i.indexrelid from pg_index i where i.indrelid = t.tgrelid) r (relation)) s
         where t.tgname = 'fencegate_prove_stop';
        perform pg_advisory_lock_shared(741101, table_key);
    end if;
    perform pg_advisory_unlock_shared(741101, table_key);
    is_stopped := not pg_try_advisory_lock_shared(741102, pg_backend_pid());
    if is_stopped then
        perform set_config('fencegate_prove.reads', reads::text, true);
        perform pg_advisory_lock_shared(741102, pg_backend_pid());
    end if;
    perform pg_advisory_unlock_shared(741102, pg_backend_pid());

    -- Later writes of the transaction depend on what it read before the stop, too, unless it has read their table again.
    read := nullif(current_setting('fencegate_prove.reads', true), '')::jsonb -> tg_relid::text;
    if read is not null and not is_stopped then
        select sum(pg_stat_get_xact_numscans(r.relation)) into own
          from (select tg_relid union all select i.indexrelid from pg_index i where i.indrelid = tg_relid) r (relation);
    end if;
    perform set_config('fencegate_prove.scans', case when is_stopped or own = (read ->> 1)::bigint then read ->> 0 else '' end, true);
    return null;
end;
$$;

-- Reports a changed row. Postgres delivers notifications when their transaction has committed, in the order of the commits.
create function pg_temp.report_change() returns trigger
    language plpgsql set search_path = pg_catalog
as $$
declare
    old_row jsonb := case when tg_op <> 'INSERT' then to_jsonb(old) end;
    new_row jsonb := case when tg_op <> 'DELETE' then to_jsonb(new) end;
    context text;
    change jsonb;
begin
    -- Contains the statement if a function executes it.
    get diagnostics context = pg_context;
    change := jsonb_build_object(
        'session', pg_backend_pid(),
        'table', coalesce(pg_partition_root(tg_relid), tg_relid)::regclass,
        'row', (select string_agg(format('%s %s', k.name, left(coalesce(new_row, old_row) ->> k.name, 60)), ', ')
                  from unnest(tg_argv[0]::text[]) k (name)),
        'old_version', case when tg_op <> 'INSERT' then format('%s %s', tg_relid, old.ctid) end,
        'new_version', case when tg_op <> 'DELETE' then format('%s %s', tg_relid, new.ctid) end,
        'statement', left(coalesce(substring(context from 'SQL statement "(.*?)"\n'), current_query()), 1500),
        'scans', case when tg_op <> 'INSERT' then nullif(current_setting('fencegate_prove.scans', true), '')::bigint end,
        'columns', (select jsonb_object_agg(c.name, jsonb_build_array(left(old_row ->> c.name, 60), left(new_row ->> c.name, 60)))
                      from (select k.name from jsonb_object_keys(coalesce(new_row, old_row)) k (name)
                             where old_row -> k.name is distinct from new_row -> k.name limit 20) c));
    -- Postgres refuses longer notifications.
    perform pg_notify('fencegate_prove', case when octet_length(change::text) < 8000 then change else change - 'columns' end::text);
    return null;
end;
$$;
