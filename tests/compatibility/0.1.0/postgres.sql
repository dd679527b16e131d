--
-- PostgreSQL database dump
--


-- Dumped from database version 15.18 (Debian 15.18-0+deb12u1)
-- Dumped by pg_dump version 15.18 (Debian 15.18-0+deb12u1)

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;

--
-- Name: app_schema; Type: SCHEMA; Schema: -; Owner: -
--

CREATE SCHEMA app_schema;


--
-- Name: fencegate; Type: SCHEMA; Schema: -; Owner: -
--

CREATE SCHEMA fencegate;


--
-- Name: acquire(text, interval, text, uuid, bigint); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.acquire(fence text, ttl interval DEFAULT '00:00:30'::interval, label text DEFAULT NULL::text, nonce uuid DEFAULT gen_random_uuid(), over bigint DEFAULT NULL::bigint) RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '5s'
    AS $$
declare
    run text := fencegate.server_run();
    seen fencegate.current_token;
    next fencegate.current_token;
    token text;
begin
    if ttl is null or ttl not between '100 ms' and '1 day' then
        raise exception 'a lease lasts from 100 ms to 1 day, not %', coalesce(ttl::text, 'null')
            using errcode = 'invalid_parameter_value';
    elsif nonce is null then
        raise exception 'the nonce is null' using errcode = 'null_value_not_allowed', hint = 'Leave it out, or pass a random UUID.';
    end if;
    loop
        seen := fencegate.read_fence(fence);
        token := fencegate.make_token(seen.number, nonce, run);
        if seen.holder = fencegate.token_hash(token) then
            if fencegate.renew(fence, token) then
                return token;
            end if;
        end if;
        -- A lease of another timeline is over, even before it expires: see fencegate.renew.
        if seen.holder is not null and (seen.ttl is null or seen.expires_at > clock_timestamp())
           and (seen.server_run = run or seen.timeline = fencegate.timeline()) then
            if seen.ttl is null then
                raise exception '% is held by a lock in %: acquire it there, or release it by force', fence,
                    coalesce(seen.service, 'another service')
                    using errcode = 'ZF007', hint = 'If its holder is gone: select fencegate.force_release(...)';
            end if;
            return null;
        end if;
        if over <> seen.number then
            return null;
        end if;
        next := seen;
        next.number := seen.number + 1;
        token := fencegate.make_token(next.number, nonce, run);
        next.holder := fencegate.token_hash(token);
        next.ttl := ttl;
        next.service := 'postgres';
        next.label := left(label, 200);
        -- If another request has changed the row since, look again: perhaps it was this one, sent twice.
        if fencegate.replace_token(seen, next) then
            return token;
        end if;
    end loop;
end;
$$;


--
-- Name: admits(text, bytea); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.admits(fence text, hash bytea) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
declare
    setting text;
begin
    -- Null only if `hash` is. In a condition the function is evaluated faster than by `perform`.
    if pg_advisory_xact_lock_shared(fencegate.token_lock(hash)) is null then
        return false;
    end if;
    if current_setting('transaction_isolation') <> 'read committed' then
        perform from fencegate.current_token t where t.name = fence for key share;
    end if;
    perform from fencegate.current_token t
      where t.name = fence and t.holder = hash and t.server_run = fencegate.server_run();
    if not found then
        return false;
    end if;
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        setting := set_config('synchronous_commit', 'on', true);
    end if;
    -- Where the owner of these functions may not disconnect this session after its lease, the server has to. Only superusers have the
    -- rights of role 10, the cluster's first one.
    if not pg_has_role(session_user, 'usage')
       and (pg_has_role(session_user, 10::oid, 'usage') or not pg_has_role('pg_signal_backend', 'usage')) then
        perform fencegate.limit_idle_time('1min');
    end if;
    return true;
end;
$$;


--
-- Name: check_row(); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.check_row() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
    is_report boolean := tg_argv[2] = 'report';
    before text;
    after text;
    -- As in fencegate.check_write.
    is_done boolean;
begin
    if tg_argv[0] = 'fence' then
        is_done := fencegate.check_write(tg_argv[1], tg_relid, is_report) is null;
        return null;
    end if;
    if not fencegate.is_fence_column(tg_relid, tg_argv[1]) then
        if not is_report then
            raise exception 'write to % refused: its column "%", which named the fence of each row, is gone or has another type',
                tg_relid::regclass, tg_argv[1]
                using errcode = 'ZF003', hint = 'Its owner has to call fencegate.protect again.';
        end if;
        is_done := fencegate.check_write(null, tg_relid, is_report) is null;
        return null;
    end if;
    -- Only this column is read, and never the whole row: a cast that another role defined would run with the rights of fencegate's owner.
    if tg_op = 'INSERT' then
        execute format('select ($1).%I::text', tg_argv[1]) into after using new;
        is_done := fencegate.check_write(after, tg_relid, is_report) is null;
    elsif tg_op = 'DELETE' then
        execute format('select ($1).%I::text', tg_argv[1]) into before using old;
        is_done := fencegate.check_write(before, tg_relid, is_report) is null;
    else
        execute format('select ($1).%1$I::text, ($2).%1$I::text', tg_argv[1]) into before, after using old, new;
        -- The holder of a fence may put a row that has none under it.
        if before is not null or after is null then
            is_done := fencegate.check_write(before, tg_relid, is_report) is null;
        end if;
        if after is distinct from before then
            is_done := fencegate.check_write(after, tg_relid, is_report) is null;
        end if;
    end if;
    return null;
end;
$_$;


--
-- Name: check_statement(); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.check_statement() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
    -- As in fencegate.check_write.
    is_done boolean;
begin
    if tg_argv[0] = 'fence' then
        is_done := fencegate.check_write(tg_argv[1], tg_relid, tg_argv[2] = 'report') is null;
    elsif tg_argv[2] = 'report' then
        perform fencegate.report_refusal('truncate', null, null, null, tg_relid::regclass::text);
    else
        is_done := fencegate.refuse('truncate', null, null, null, tg_relid::regclass::text) is null;
    end if;
    return null;
end;
$$;


SET default_tablespace = '';

SET default_table_access_method = heap;

--
-- Name: protected_table; Type: TABLE; Schema: fencegate; Owner: -
--

CREATE TABLE fencegate.protected_table (
    schema_name name NOT NULL,
    table_name name NOT NULL,
    relation oid NOT NULL,
    fence text,
    fence_column name,
    mode text NOT NULL,
    operations text[] NOT NULL,
    CONSTRAINT protected_table_mode_check CHECK ((mode = ANY (ARRAY['enforce'::text, 'report'::text])))
);


--
-- Name: TABLE protected_table; Type: COMMENT; Schema: fencegate; Owner: -
--

COMMENT ON TABLE fencegate.protected_table IS 'Tables that fencegate.protect was called for.';


--
-- Name: broken_protections(); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.broken_protections() RETURNS TABLE(protected_table text, problem text)
    LANGUAGE sql STABLE SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    BEGIN ATOMIC
 SELECT format('%I.%I'::text, p.schema_name, p.table_name) AS format,
         CASE
             WHEN (c.oid <> p.relation) THEN 'another table has its name now'::text
             ELSE 'a trigger was dropped, disabled or replaced'::text
         END AS "case"
    FROM (((fencegate.protected_table p
      CROSS JOIN LATERAL ( SELECT (((((convert_to(
                 CASE
                     WHEN (p.fence IS NULL) THEN 'fence_column'::text
                     ELSE 'fence'::text
                 END, 'UTF8'::name) || '\x00'::bytea) || convert_to(COALESCE(p.fence, (p.fence_column)::text), 'UTF8'::name)) || '\x00'::bytea) || convert_to(p.mode, 'UTF8'::name)) || '\x00'::bytea) AS "?column?",
             (((4 * (('insert'::text = ANY (p.operations)))::integer) + (8 * (('delete'::text = ANY (p.operations)))::integer)) + (16 * (('update'::text = ANY (p.operations)))::integer)) AS "?column?") expected(arguments, events))
      JOIN pg_namespace n ON ((n.nspname = p.schema_name)))
      JOIN pg_class c ON (((c.relnamespace = n.oid) AND (c.relname = p.table_name))))
   WHERE ((NOT (EXISTS ( SELECT
            FROM pg_trigger t
           WHERE ((t.tgrelid = c.oid) AND (t.tgname = 'fencegate_statement'::name) AND (t.tgenabled = 'A'::"char") AND (t.tgfoid = ('fencegate.check_statement()'::regprocedure)::oid) AND (t.tgargs = expected.arguments) AND (t.tgtype = ((2 + 32) +
                 CASE
                     WHEN (p.fence IS NULL) THEN 0
                     ELSE expected.events
                 END)))))) OR (NOT (EXISTS ( SELECT
            FROM pg_trigger t
           WHERE ((t.tgrelid = c.oid) AND (t.tgname = 'fencegate_row'::name) AND ((t.tgenabled = 'A'::"char") OR ((t.tgenabled = 'R'::"char") AND
                 CASE
                     WHEN c.relispartition THEN (EXISTS ( SELECT
                        FROM pg_trigger o
                       WHERE ((o.tgrelid = c.oid) AND (o.tgname = 'fencegate_partition'::name) AND (o.tgenabled <> 'D'::"char"))))
                     ELSE (NOT (EXISTS ( SELECT
                        FROM pg_inherits i
                       WHERE (i.inhrelid = c.oid))))
                 END)) AND (t.tgfoid = ('fencegate.check_row()'::regprocedure)::oid) AND (t.tgargs = expected.arguments) AND (t.tgtype = (1 + expected.events)))))) OR (EXISTS ( SELECT
            FROM pg_partition_tree((c.oid)::regclass) part(relid, parentrelid, isleaf, level)
           WHERE ((part.level > 0) AND (NOT (EXISTS ( SELECT
                    FROM pg_trigger t
                   WHERE ((t.tgrelid = (part.relid)::oid) AND (t.tgname = 'fencegate_row'::name) AND (t.tgenabled = 'A'::"char")))))))));
END;


--
-- Name: check_schema_change(); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.check_schema_change() RETURNS event_trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
    changed record;
begin
    if tg_event = 'sql_drop' then
        for changed in
            select p.fence
              from pg_event_trigger_dropped_objects() d
              join fencegate.protected_schema p
                on p.name = case d.object_type when 'schema' then d.object_name when 'rule' then d.address_names[1] else d.schema_name end
             group by p.fence
        loop
            perform fencegate.check_write(changed.fence, null, false);
        end loop;
    else
        -- A new schema has the protection of the last one with its name, and so has a restored one.
        update fencegate.protected_schema p set schema = n.oid
          from pg_namespace n where n.nspname = p.name and n.oid is distinct from p.schema;
        -- Forgets the numbers of schemas that were dropped, or not restored. Others are not taken for them then.
        if not exists (select from pg_event_trigger_ddl_commands() c where c.command_tag = 'ALTER SCHEMA') then
            update fencegate.protected_schema p set schema = null
             where p.schema is not null and not exists (select from pg_namespace o where o.oid = p.schema);
        end if;
        -- Postgres does not tell the old name of a schema. After a restore the numbers are new: there it is the protected one that is missing.
        for changed in
            select p.fence, p.name, n.nspname as new_name
              from pg_event_trigger_ddl_commands() c
              join pg_namespace n on n.oid = c.objid
              join fencegate.protected_schema p
                on p.schema = n.oid or p.schema is not null and not exists (select from pg_namespace o where o.oid = p.schema)
             where c.command_tag = 'ALTER SCHEMA' and p.name <> n.nspname
               and not exists (select from fencegate.protected_schema o where o.name = n.nspname)
        loop
            perform fencegate.check_write(changed.fence, null, false);
            update fencegate.protected_schema p set name = changed.new_name where p.name = changed.name;
        end loop;
        for changed in
            select p.fence, max(c.objid) filter (where c.classid = 'pg_class'::regclass) as relation
              from pg_event_trigger_ddl_commands() c
              -- Postgres does not tell the schema of triggers, policies and rules.
              join fencegate.protected_schema p
                on p.name = case when c.classid not in ('pg_trigger'::regclass, 'pg_policy'::regclass, 'pg_rewrite'::regclass) then c.schema_name
                                 else (pg_identify_object_as_address(c.classid, c.objid, c.objsubid)).object_names[1] end
             where c.command_tag <> 'REFRESH MATERIALIZED VIEW'
             group by p.fence
        loop
            perform fencegate.check_write(changed.fence, changed.relation, false);
        end loop;
    end if;
end;
$$;


--
-- Name: check_write(text, oid, boolean); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.check_write(fence text, relation oid, is_report boolean) RETURNS void
    LANGUAGE plpgsql
    AS $$
declare
    token text;
    presented text;
    refusal record;
    reason text;
    current bigint;
    -- `perform` would add its SQL to the context of the error.
    is_done boolean;
begin
    -- Nearly all writes have one token, and it is current.
    if not is_report and fencegate.admits(fence, fencegate.token_hash(current_setting('fencegate.token', true))) then
        return;
    end if;
    reason := case when fencegate.is_fence_name(fence) then 'missing' else 'no-fence' end;
    if reason = 'missing' then
        foreach token in array string_to_array(coalesce(current_setting('fencegate.token', true), ''), ' ') loop
            if not is_report and fencegate.admits(fence, fencegate.token_hash(token)) then
                return;
            end if;
            if fencegate.is_token(token) then
                refusal := fencegate.refusal(fence, fencegate.token_hash(token));
                -- Report mode takes no locks: neither this writer nor the next holder has to wait.
                if is_report and refusal.reason is null then
                    return;
                end if;
                if presented is null or refusal.reason is distinct from 'stale' then
                    presented := token;
                    -- Null if the lease was renewed meanwhile.
                    reason := coalesce(refusal.reason, 'not-renewed');
                    current := refusal.current;
                end if;
            end if;
        end loop;
    end if;
    if is_report then
        perform fencegate.report_refusal(reason, fence, split_part(presented, '-', 1)::bigint, current, relation::regclass::text);
    else
        -- Of several stale tokens, fencegate.refuse chooses the one to name.
        is_done := fencegate.refuse(reason, fence, case reason when 'stale' then current_setting('fencegate.token') else presented end,
                                    current, relation::regclass::text) is null;
    end if;
end;
$$;


--
-- Name: delete_idle_fences(interval); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.delete_idle_fences(idle interval DEFAULT '30 days'::interval) RETURNS bigint
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '5s'
    AS $$
declare
    before timestamptz := clock_timestamp() - idle;
    -- Without the table's file, which `vacuum full` changes.
    started text := split_part(fencegate.server_run(), ' ', 1);
    seen record;
    highest bigint := 0;
    deleted bigint := 0;
    token_locks int := 0;
begin
    if idle is null or idle < '0 s' then
        raise exception 'idle is %', coalesce(idle::text, 'null')
            using errcode = 'invalid_parameter_value', hint = 'Pass how long a fence stays: ''30 days''.';
    elsif not pg_try_advisory_xact_lock(hashtextextended('fencegate.delete_idle_fences', 7411)) then
        return 0;
    end if;
    for seen in
        select t.name, t.number, t.holder from fencegate.current_token t
         where case when t.holder is null then coalesce(t.granted_at, t.expires_at, '-infinity')
                    when t.ttl is not null then t.expires_at
                    when split_part(t.server_run, ' ', 1) <> started then pg_postmaster_start_time() end < before
           for update skip locked
    loop
        if seen.holder is not null then
            continue when not pg_try_advisory_xact_lock(fencegate.token_lock(seen.holder));
            token_locks := token_locks + 1;
        end if;
        delete from fencegate.current_token t where t.name = seen.name;
        highest := greatest(highest, seen.number);
        deleted := deleted + 1;
        -- The rows stay locked until the transaction ends. The server has memory for a few thousand advisory locks of all sessions.
        exit when deleted = 10000 or token_locks = 1000;
    end loop;
    update fencegate.number_floor f set number = highest where f.number < highest;
    return deleted;
end;
$$;


--
-- Name: end_writers(bytea); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.end_writers(holder bytea) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '500ms'
    AS $$
declare
    key bigint := fencegate.token_lock(holder);
    give_up timestamptz := clock_timestamp() + interval '3.5 s';
    end_all timestamptz := clock_timestamp() + interval '2 s';
    writer int;
    transaction text;
    earlier_transactions text[] := '{}';
    transactions text[];
begin
    loop
        transactions := '{}';
        for writer, transaction in
            select l.pid, l.virtualtransaction from pg_locks l
             where l.locktype = 'advisory' and l.mode = 'ShareLock' and l.granted and l.objsubid = 1
               and l.pid is distinct from pg_backend_pid()
               and (l.classid::bigint << 32 | l.objid::bigint) = key
               and l.database = (select d.oid from pg_database d where d.datname = current_database())
        loop
            transactions := transactions || transaction;
            continue when transaction <> all (earlier_transactions) and clock_timestamp() < end_all;
            begin
                if pg_terminate_backend(writer) then
                    raise log 'fencegate: ended session %, which still wrote under a lease that is over', writer;
                end if;
            exception when insufficient_privilege then
                raise log 'fencegate: session % still writes under a lease that is over, and % may not end it: pg_signal_backend allows that, '
                          'but not for superusers', writer, current_user;
            end;
        end loop;
        earlier_transactions := transactions;
        begin
            perform pg_advisory_xact_lock(key);
            return;
        exception when lock_not_available then
            if clock_timestamp() > give_up then
                raise exception 'the last holder''s transaction is still open'
                    using errcode = 'lock_not_available', hint = 'Try again after its end. '
                        || coalesce('To end it: select pg_terminate_backend(' || writer || ')', 'If it is prepared: see pg_prepared_xacts');
            end if;
        end;
    end loop;
end;
$$;


--
-- Name: enter(text, text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.enter(fence text, token text) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
    refusal record;
begin
    if transaction_timestamp() = statement_timestamp() and fencegate.is_lone_enter(current_query()) then
        raise exception 'fence "%": enter outside a transaction block guards nothing', fence
            using errcode = 'ZF005',
                  hint = 'Send begin first or switch autocommit off. Or, if the table is not protected, use one statement: update ... where ... and fencegate.enter(...)';
    end if;
    if fencegate.admits(fence, fencegate.token_hash(token)) then
        return fencegate.use_token(token) is not null;
    end if;
    perform fencegate.require_fence_name(fence);
    perform fencegate.require_token(fence, token);
    refusal := fencegate.refusal(fence, fencegate.token_hash(token));
    -- Null if the lease was renewed meanwhile.
    return fencegate.refuse(coalesce(refusal.reason, 'not-renewed'), fence, token, refusal.current, null) is null;
end;
$$;


--
-- Name: fence_state(text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.fence_state(fence text, OUT number bigint, OUT server_run text, OUT generation uuid) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '5s'
    AS $$
declare
    seen fencegate.current_token;
begin
    -- A standby keeps its server run when it is promoted, so what it says now would still count then.
    if pg_is_in_recovery() then
        raise exception 'this server is a standby' using errcode = 'read_only_sql_transaction', hint = 'Connect to the primary.';
    end if;
    seen := fencegate.read_fence(fence);
    number := seen.number;
    server_run := fencegate.server_run();
    generation := seen.generation;
end;
$$;


--
-- Name: force_release(text, bigint); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.force_release(fence text, number bigint DEFAULT NULL::bigint) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '5s'
    AS $$
declare
    seen fencegate.current_token;
    next fencegate.current_token;
begin
    loop
        seen := fencegate.read_fence(fence);
        if number <> seen.number then
            update fencegate.current_token t set generation = gen_random_uuid() where t.name = fence;
            return false;
        end if;
        next := seen;
        next.holder := null;
        next.ttl := null;
        next.generation := gen_random_uuid();
        if fencegate.replace_token(seen, next) then
            return seen.holder is not null;
        end if;
    end loop;
end;
$$;


--
-- Name: is_fence_column(oid, name); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.is_fence_column(relation oid, name name) RETURNS boolean
    LANGUAGE plpgsql STABLE
    AS $$
begin
    return exists (
        select from pg_attribute a
         where a.attrelid = relation and a.attname = name and a.attnum > 0 and not a.attisdropped
           and a.atttypid in ('text'::regtype, 'varchar'::regtype, 'uuid'::regtype, 'int2'::regtype, 'int4'::regtype, 'int8'::regtype));
end;
$$;


--
-- Name: is_fence_name(text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.is_fence_name(name text) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN ((name IS NOT NULL) AND ((octet_length(name) >= 1) AND (octet_length(name) <= 200)) AND (name <> ALL (ARRAY['.'::text, '..'::text])) AND ((name COLLATE "C") !~ '[/\x01-\x1f\x7f]'::text) AND (name !~ '[\u0080-\u009f]'::text));


--
-- Name: is_lone_enter(text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.is_lone_enter(message text) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN ((message COLLATE "C") ~* '^\s*select\s+(\*\s+from\s+)?("?fencegate"?\.)?"?enter"?\s*\(([^;()]|\([^;()]*\))*\)\s*;?\s*$'::text);


--
-- Name: is_token(text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.is_token(token text) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN COALESCE((((length(token) >= 34) AND (length(token) <= 52)) AND (substr(token, (length(token) - 32), 1) = '-'::text) AND (translate("right"(token, 32), '0123456789abcdef'::text, ''::text) = ''::text) AND (translate("left"(token, (length(token) - 33)), '0123456789'::text, ''::text) = ''::text) AND ("left"(token, 1) <> '0'::text) AND ((length(token) < 52) OR (("left"(token, 19) COLLATE "C") <= '9223372036854775807'::text))), false);


--
-- Name: limit_idle_time(text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.limit_idle_time(longest text) RETURNS void
    LANGUAGE plpgsql
    AS $$
declare
    present text := current_setting('idle_in_transaction_session_timeout');
begin
    if present = '0' or present::interval > longest::interval then
        present := set_config('idle_in_transaction_session_timeout', longest, true);
    end if;
end;
$$;


--
-- Name: make_token(bigint, uuid, text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.make_token(number bigint, nonce uuid, server_run text) RETURNS text
    LANGUAGE sql STABLE PARALLEL SAFE
    RETURN ((number || '-'::text) || "left"(encode(sha256((uuid_send(nonce) || convert_to(server_run, 'UTF8'::name))), 'hex'::text), 32));


--
-- Name: new_version(); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.new_version() RETURNS bigint
    LANGUAGE sql PARALLEL SAFE
    RETURN ((EXTRACT(epoch FROM clock_timestamp()) * (1000000)::numeric))::bigint;


--
-- Name: prepare_handover(); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.prepare_handover() RETURNS void
    LANGUAGE plpgsql
    AS $$
begin
    if current_setting('transaction_isolation') <> 'read committed' then
        raise exception 'a fence is acquired and released at read committed only'
            using errcode = 'invalid_transaction_state', detail = 'An older snapshot would hide what the last holder wrote.',
                  hint = 'Do it in a separate transaction, with begin isolation level read committed or set default_transaction_isolation';
    end if;
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    -- Until this transaction commits, no other client gets the fence: the server disconnects a client that never does.
    perform fencegate.limit_idle_time('3s');
end;
$$;


--
-- Name: protect(regclass, text, name, text, text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.protect(target regclass, fence text DEFAULT NULL::text, fence_column name DEFAULT NULL::name, mode text DEFAULT 'enforce'::text, operations text DEFAULT 'insert, update, delete'::text) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
    relation pg_class;
    by_statement boolean;
    guarded text[] := regexp_split_to_array(lower(btrim(operations)), '\s*,\s*');
    events text;
    arguments text;
    part record;
    role record;
begin
    select c.* into relation from pg_class c where c.oid = target;
    if relation.relkind is null or relation.relkind not in ('r', 'p') then
        raise exception '% cannot be protected: it is not a table', coalesce(target::text, 'null')
            using errcode = 'wrong_object_type', hint = 'For a view, protect the tables under it.';
    elsif relation.relnamespace = 'fencegate'::regnamespace then
        raise exception '% is one of fencegate''s own tables', target
            using errcode = 'wrong_object_type', hint = 'Protect your own tables.';
    elsif relation.relispartition then
        raise exception '% is a partition', target
            using errcode = 'wrong_object_type', hint = 'Protect the partitioned table, and with it all partitions.';
    elsif not pg_has_role(relation.relowner, 'usage') then
        raise exception 'only the owner of % may protect it', target using errcode = 'insufficient_privilege';
    elsif mode is null or mode not in ('enforce', 'report') then
        raise exception 'there is no mode "%"', mode
            using errcode = 'invalid_parameter_value', hint = 'The modes are enforce and report.';
    elsif guarded is null or not guarded <@ array['insert', 'update', 'delete'] then
        raise exception 'operations => "%" names something else', operations
            using errcode = 'invalid_parameter_value', hint = 'Name one or more of insert, update and delete: operations => ''update, delete''';
    elsif num_nulls(fence, fence_column) <> 1 then
        raise exception 'a table is protected by one fence, or by one column'
            using errcode = 'invalid_parameter_value', hint = 'Give either fence => or fence_column =>.';
    elsif relation.relkind = 'p' and 'update' = any (guarded) and 'delete' <> all (guarded) then
        raise exception '% is partitioned, so its updates are protected together with its deletes', target
            using errcode = 'invalid_parameter_value',
                  hint = 'To Postgres, an update that moves a row to another partition is a delete. Pass operations => ''update, delete''';
    elsif fence_column is not null and not fencegate.is_fence_column(target, fence_column) then
        raise exception '% has no column "%" that can name a fence', target, fence_column
            using errcode = 'undefined_column', hint = 'The column must be text, varchar, uuid or an integer.';
    elsif fence is not null then
        perform fencegate.require_fence_name(fence);
    end if;
    arguments := case when fence is null then format('%L, %L, %L', 'fence_column', fence_column, mode)
                      else format('%L, %L, %L', 'fence', fence, mode) end;
    events := array_to_string(guarded, ' or ');

    -- A partition may have been protected before it became one.
    for part in
        select t.tgname, t.tgrelid::regclass as name
          from pg_partition_tree(target) p join pg_trigger t on t.tgrelid = p.relid
         where p.level > 0 and t.tgparentid = 0 and t.tgname in ('fencegate_row', 'fencegate_partition')
    loop
        execute format('drop trigger %I on %s', part.tgname, part.name);
        perform fencegate.remember_protection(part.name, null, null, null, null);
    end loop;
    -- The row trigger reaches partitions, also those to come. A table with one fence is checked once for each statement, unless it has
    -- partitions, or statements may name the table that it inherits from. Then, and in logical replication, its rows are checked.
    by_statement := fence is not null and relation.relkind = 'r' and not exists (select from pg_inherits i where i.inhrelid = target);
    execute format('create or replace trigger fencegate_row after %s on %s for each row execute function fencegate.check_row(%s)',
                   events, target, arguments);
    execute format('alter table only %s enable %s trigger fencegate_row', target,
                   case when by_statement then 'replica' else 'always' end);
    execute format('create or replace trigger fencegate_statement before truncate%s on %s
                       for each statement execute function fencegate.check_statement(%s)',
                   case when fence is null then '' else ' or ' || events end, target, arguments);
    execute format('alter table only %s enable always trigger fencegate_statement', target);
    -- If the table is made a partition later, statements may name its parent. Until then this trigger costs a fraction of a microsecond for
    -- each row.
    if by_statement then
        execute format('create or replace trigger fencegate_partition after %s on %s for each row when (pg_partition_root(%L) is not null)
                           execute function fencegate.check_row(%s)',
                       events || case when 'update' = any (guarded) and 'delete' <> all (guarded) then ' or delete' else '' end,
                       target, target, arguments);
    elsif exists (select from pg_trigger t where t.tgrelid = target and t.tgname = 'fencegate_partition' and t.tgparentid = 0) then
        execute format('drop trigger fencegate_partition on %s', target);
    end if;

    if relation.relkind = 'p' then
        execute format('alter table %s enable always trigger fencegate_row', target);
        for part in select t.relid::regclass as name from pg_partition_tree(target) t where t.level > 0 loop
            execute format('create or replace trigger fencegate_statement before truncate on %s
                               for each statement execute function fencegate.check_statement(%s)', part.name, arguments);
            execute format('alter table only %s enable always trigger fencegate_statement', part.name);
        end loop;
    else
        for part in select i.inhrelid::regclass as name from pg_inherits i where i.inhparent = target loop
            perform fencegate.protect(part.name, fence, fence_column, mode, operations);
        end loop;
    end if;
    perform fencegate.remember_protection(target, fence, fence_column, mode, guarded);

    for role in
        select distinct a.grantee from aclexplode(relation.relacl) a
         where a.privilege_type = 'TRIGGER' and a.grantee <> relation.relowner
    loop
        raise warning '% may replace the triggers that protect %', case when role.grantee = 0 then 'every role'
                                                                       else role.grantee::regrole::text end, target
            using hint = format('revoke trigger on %s from %s', target,
                                case when role.grantee = 0 then 'public' else role.grantee::regrole::text end);
    end loop;
end;
$$;


--
-- Name: protect_schema(regnamespace, text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.protect_schema(target regnamespace, fence text) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
    event text;
begin
    if target is null or target = 'fencegate'::regnamespace then
        raise exception 'schema "%" cannot be protected', target
            using errcode = 'invalid_schema_name', hint = 'Name the schema of your own tables.';
    end if;
    perform fencegate.require_fence_name(fence);
    foreach event in array array['ddl_command_end', 'sql_drop'] loop
        if not exists (select from pg_event_trigger t where t.evtname = 'fencegate_' || event) then
            execute format('create event trigger %I on %s execute function fencegate.check_schema_change()', 'fencegate_' || event, event);
            execute format('alter event trigger %I enable always', 'fencegate_' || event);
        end if;
    end loop;
    insert into fencegate.protected_schema (name, fence, schema) values (target::name, fence, target)
    on conflict (name) do update set fence = excluded.fence, schema = excluded.schema;
end;
$$;


--
-- Name: rejection; Type: TABLE; Schema: fencegate; Owner: -
--

CREATE TABLE fencegate.rejection (
    id bigint NOT NULL,
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    fence text NOT NULL COLLATE pg_catalog."C",
    reason text NOT NULL,
    presented bigint,
    current bigint,
    late interval,
    source text NOT NULL,
    client text NOT NULL,
    relation text,
    count bigint DEFAULT 1 NOT NULL,
    CONSTRAINT rejection_count_check CHECK ((count > 0)),
    CONSTRAINT rejection_source_check CHECK ((source = ANY (ARRAY['guard'::text, 'gateway'::text, 'report'::text])))
);


--
-- Name: TABLE rejection; Type: COMMENT; Schema: fencegate; Owner: -
--

COMMENT ON TABLE fencegate.rejection IS 'The newest refused writes.';


--
-- Name: prune_rejections(bigint); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.prune_rejections(keep bigint DEFAULT 10000) RETURNS void
    LANGUAGE sql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    BEGIN ATOMIC
 DELETE FROM fencegate.rejection
   WHERE (rejection.id IN ( SELECT r.id
            FROM fencegate.rejection r
           WHERE (r.id <= (( SELECT max(newest.id) AS max
                    FROM fencegate.rejection newest) - prune_rejections.keep))
           ORDER BY r.id
          LIMIT 5000
          FOR UPDATE OF r SKIP LOCKED));
END;


--
-- Name: current_token; Type: TABLE; Schema: fencegate; Owner: -
--

CREATE TABLE fencegate.current_token (
    name text NOT NULL COLLATE pg_catalog."C",
    number bigint DEFAULT 0 NOT NULL,
    holder bytea,
    server_run text,
    timeline text,
    generation uuid DEFAULT gen_random_uuid() NOT NULL,
    ttl interval,
    expires_at timestamp with time zone,
    service text,
    label text,
    granted_at timestamp with time zone,
    CONSTRAINT current_token_holder_check CHECK ((octet_length(holder) = 32)),
    CONSTRAINT current_token_name_check CHECK (((octet_length(name) >= 1) AND (octet_length(name) <= 200))),
    CONSTRAINT current_token_number_check CHECK ((number >= 0))
)
WITH (fillfactor='50');


--
-- Name: TABLE current_token; Type: COMMENT; Schema: fencegate; Owner: -
--

COMMENT ON TABLE fencegate.current_token IS 'The newest token of each fence: the one that may write.';


--
-- Name: read_fence(text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.read_fence(fence text) RETURNS fencegate.current_token
    LANGUAGE plpgsql
    AS $$
declare
    seen fencegate.current_token;
begin
    select * into seen from fencegate.current_token t where t.name = fence;
    if not found then
        perform fencegate.require_fence_name(fence);
        -- The time is for fencegate.delete_idle_fences, if no client ever acquires the fence.
        insert into fencegate.current_token (name, expires_at) values (fence, clock_timestamp()) on conflict do nothing;
        -- In a later statement than the insert, which waits for a transaction that deletes the fence: see fencegate.delete_idle_fences.
        update fencegate.current_token t set number = f.number from fencegate.number_floor f
         where t.name = fence and t.granted_at is null and t.number < f.number;
        -- Until this transaction commits, no other client can use the fence.
        perform fencegate.limit_idle_time('3s');
        select * into seen from fencegate.current_token t where t.name = fence;
    end if;
    return seen;
end;
$$;


--
-- Name: record_rejections(text, text[], text[], text[], bigint[], bigint[], bigint[], bigint[]); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.record_rejections(source text, client text[], fence text[], reason text[], presented bigint[], current bigint[], age_ms bigint[], count bigint[]) RETURNS void
    LANGUAGE sql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    BEGIN ATOMIC
 INSERT INTO fencegate.rejection (source, at, client, fence, reason, presented, current, late, count)  SELECT record_rejections.source AS source,
             (clock_timestamp() - ((r.age_ms)::double precision * '00:00:00.001'::interval)),
             "left"(r.client, 200) AS "left",
             "left"(r.fence, 200) AS "left",
             "left"(r.reason, 40) AS "left",
             r.presented,
             r.current,
             ((clock_timestamp() - ((r.age_ms)::double precision * '00:00:00.001'::interval)) - t.granted_at),
             r.count
            FROM (UNNEST(record_rejections.client, record_rejections.fence, record_rejections.reason, record_rejections.presented, record_rejections.current, record_rejections.age_ms, record_rejections.count) r(client, fence, reason, presented, current, age_ms, count)
              LEFT JOIN fencegate.current_token t ON (((t.name = r.fence) AND (t.number = r.current))));
 SELECT fencegate.prune_rejections() AS prune_rejections;
END;


--
-- Name: refusal(text, bytea); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.refusal(fence text, hash bytea, OUT reason text, OUT current bigint) RETURNS record
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
    select t.number, case when t.holder is distinct from hash then 'stale' when t.server_run <> fencegate.server_run() then 'not-renewed' end
      into current, reason from fencegate.current_token t where t.name = fence;
    if not found then
        reason := 'stale';
    end if;
end;
$$;


--
-- Name: refuse(text, text, text, bigint, text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.refuse(reason text, fence text, tokens text, current bigint, relation text) RETURNS void
    LANGUAGE plpgsql
    AS $$
declare
    number text := split_part(tokens, '-', 1);
    other text;
    code text;
    cause text;
    advice text;
begin
    case reason
    when 'stale' then
        code := 'ZF001';
        -- The program may have the token of another fence. To tell that takes a search, which is left out where there are thousands of fences.
        if pg_relation_size('fencegate.current_token') < 1000000 then
            select split_part(token, '-', 1), t.name into number, other
              from unnest(string_to_array(tokens, ' ')) token
              left join fencegate.current_token t on t.holder = fencegate.token_hash(token)
             where fencegate.is_token(token)
             order by t.name is not null limit 1;
        end if;
        if other is not null then
            cause := format('fence "%s": token %s belongs to another fence, "%s"', fence, number, other);
            advice := 'Acquire this fence, too. A transaction can enter several fences, and `fencegate run` can be nested.';
        elsif number = current::text and exists (select from fencegate.current_token t where t.name = fence and t.holder is not null) then
            cause := format('fence "%s": this is not the current token, although its number, %s, is the same', fence, number);
            advice := 'Pass the token exactly as it was granted. After a restore or a failover, acquire the fence again.';
        elsif number::numeric > current then
            cause := format('fence "%s": token %s is from another database, the newest one here is %s', fence, number, current);
            advice := 'Let `fencegate run` use this database: set DATABASE_URL. After a restore or a failover, acquire the fence again.';
        else
            cause := format('fence "%s": token %s is stale, ', fence, number) || case
                when current is null or current = 0 then 'no token was ever granted'
                when current::text = number then 'its lease was released'
                else 'the current token is ' || current end;
            advice := 'Roll back and acquire the fence again.' || case when number::numeric < current
                then ' If `fencegate run` still holds it, it uses another database: set DATABASE_URL.' else '' end;
        end if;
    when 'not-renewed' then
        code := 'ZF002';
        cause := format('fence "%s": the database server was restarted, or `vacuum full` ran, and the lease of token %s has not been renewed since',
                        fence, number);
        advice := 'Roll back, renew the lease, and try again.';
    when 'missing' then
        code := 'ZF003';
        cause := format('fence "%s": this transaction has no token', fence)
            || case when current_setting('fencegate.token', true) <> '' then ', because its setting fencegate.token is not one' else '' end;
        advice := format('Start the program with `fencegate run %s -- ...`. Poolers, and connection options of the program, may drop the token. '
                         'Or call fencegate.enter(fence, token) in an earlier statement of the transaction, outside any savepoint.', fence);
    when 'no-fence' then
        code := 'ZF003';
        cause := case when fence is null then 'the row names no fence'
                      else format('"%s" in this row is not the name of a fence', left(fence, 200)) end;
        advice := 'Give the column that names the fence a value of 1 to 200 bytes without slashes and control characters.';
    when 'truncate' then
        code := 'ZF006';
        cause := 'truncate removes the rows of every fence';
        advice := 'Delete the rows of the fences that you hold.';
    end case;
    raise exception using errcode = code, hint = advice,
        message = coalesce('write to ' || relation || ' refused: ', '') || cause;
end;
$$;


--
-- Name: release(text, text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.release(fence text, token text) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '5s'
    AS $$
declare
    seen fencegate.current_token;
    next fencegate.current_token;
begin
    perform fencegate.require_token(fence, token);
    loop
        select * into seen from fencegate.current_token t where t.name = fence and t.holder = fencegate.token_hash(token);
        if not found then
            perform fencegate.require_durable_commit();
            return false;
        end if;
        next := seen;
        next.holder := null;
        next.ttl := null;
        if fencegate.replace_token(seen, next) then
            return true;
        end if;
    end loop;
end;
$$;


--
-- Name: remember_protection(regclass, text, name, text, text[]); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.remember_protection(target regclass, fence text, fence_column name, mode text, operations text[]) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
    relation pg_class;
    schema name;
begin
    select c.* into relation from pg_class c where c.oid = target;
    select n.nspname into schema from pg_namespace n where n.oid = relation.relnamespace;
    if not pg_has_role(session_user, relation.relowner, 'usage') then
        raise exception 'only the owner of % may protect it', target using errcode = 'insufficient_privilege';
    end if;
    -- Also under the name that it had before. After a restore another table may have its number.
    delete from fencegate.protected_table p
     where (p.schema_name, p.table_name) = (schema, relation.relname)
        or p.relation = target and not exists (
               select from pg_class c join pg_namespace n on n.oid = c.relnamespace where (n.nspname, c.relname) = (p.schema_name, p.table_name));
    if mode is not null then
        insert into fencegate.protected_table (schema_name, table_name, relation, fence, fence_column, mode, operations)
        values (schema, relation.relname, target, fence, fence_column, mode, operations);
    end if;
end;
$$;


--
-- Name: renew(text, text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.renew(fence text, token text) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '5s'
    AS $$
declare
    hash bytea := fencegate.token_hash(token);
    run text := fencegate.server_run();
begin
    perform fencegate.require_token(fence, token);
    perform from fencegate.current_token t
      where t.name = fence and t.holder = hash and t.ttl is null and t.server_run = run;
    if found then
        return true;
    end if;
    -- A client that stalls before it commits the renewal is a writer like others: fencegate.end_writers disconnects it.
    perform pg_advisory_xact_lock_shared(fencegate.token_lock(hash));
    -- After a crash that lost the renewal, another client could acquire the fence before the holder's deadline.
    perform fencegate.require_durable_commit();
    update fencegate.current_token t set expires_at = clock_timestamp() + t.ttl, server_run = run
     where t.name = fence and t.holder = hash and (t.ttl is null or t.expires_at > clock_timestamp())
       and (t.server_run = run or t.timeline = fencegate.timeline());
    return found;
end;
$$;


--
-- Name: replace_token(fencegate.current_token, fencegate.current_token); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.replace_token(seen fencegate.current_token, next fencegate.current_token) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
declare
    run text := fencegate.server_run();
begin
    perform fencegate.prepare_handover();
    if seen.holder is not null and not pg_try_advisory_xact_lock(fencegate.token_lock(seen.holder)) then
        perform fencegate.end_writers(seen.holder);
    end if;
    -- An update by itself would not conflict with the `for key share` of fencegate.admits.
    perform from fencegate.current_token t where t.name = seen.name for update;
    update fencegate.current_token t
       set number = next.number, holder = next.holder, generation = next.generation, server_run = run,
           timeline = case when t.server_run = run then t.timeline else fencegate.timeline() end,
           ttl = next.ttl, expires_at = clock_timestamp() + next.ttl, service = next.service, label = next.label,
           granted_at = case when next.holder is null then t.granted_at else clock_timestamp() end
     where t.name = seen.name and t.number = seen.number and t.holder is not distinct from seen.holder
       and t.generation = seen.generation
       -- A lease that was renewed since is not taken from its holder.
       and (next.holder is null or t.expires_at is not distinct from seen.expires_at);
    return found;
end;
$$;


--
-- Name: replace_tokens(text[], text[], bigint[], text[], uuid[], text[], text[], uuid[]); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.replace_tokens(fences text[], released text[], numbers bigint[], server_runs text[], generations uuid[], services text[], labels text[], nonces uuid[]) RETURNS integer[]
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    SET enable_seqscan TO 'off'
    AS $$
declare
    run text := fencegate.server_run();
    -- The holders whose lock this transaction has; empty where there was none, null where a transaction still writes.
    ended bytea[];
    replaced int[];
begin
    perform fencegate.prepare_handover();
    ended := array(
        select case when t.holder is null then '' when pg_try_advisory_xact_lock(fencegate.token_lock(t.holder)) then t.holder end
          from unnest(fences) with ordinality w(fence, n) left join fencegate.current_token t on t.name = w.fence
         order by w.n);
    -- In a later statement, which sees what was committed before the locks were free.
    with expected as materialized (
        select t.name, w.n, w.number,
               case when w.released is null then fencegate.token_hash(fencegate.make_token(w.number, w.nonce, run)) end as holder
          from unnest(fences, released, numbers, server_runs, generations, nonces, ended)
               with ordinality w(fence, released, number, server_run, generation, nonce, ended, n)
          join fencegate.current_token t on t.name = w.fence
         where coalesce(t.holder, '') = w.ended
           and case when w.released is null
                    then w.server_run = run and w.generation = t.generation and w.number > t.number
                    else t.holder = fencegate.token_hash(w.released) end
           for update of t skip locked
    ), changed as (
        update fencegate.current_token t
           set number = coalesce(e.number, t.number), holder = e.holder, server_run = run,
               timeline = case when t.server_run = run then t.timeline else fencegate.timeline() end,
               ttl = null, expires_at = null,
               service = case when e.holder is null then t.service else left(services[e.n], 200) end,
               label = case when e.holder is null then t.label else left(labels[e.n], 250) end,
               granted_at = case when e.holder is null then t.granted_at else clock_timestamp() end
          from expected e where t.name = e.name
        returning e.n
    )
    select array_agg(c.n) into replaced from changed c;
    return coalesce(replaced, '{}');
end;
$$;


--
-- Name: report_refusal(text, text, bigint, bigint, text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.report_refusal(reason text, fence text, presented bigint, current bigint, relation text) RETURNS void
    LANGUAGE plpgsql
    AS $$
declare
    -- A value that is not the name of a fence can be long.
    shown text := left(coalesce(fence, ''), 200);
    key text := concat_ws(E'\t', reason, shown, presented, relation, session_user);
    reported text := coalesce(current_setting('fencegate.reported', true), '');
    id bigint;
begin
    if strpos(reported, E'\n' || key || E'\n') > 0 or length(reported) > 10000
       or current_setting('transaction_read_only')::boolean then
        return;
    end if;
    perform set_config('fencegate.reported', reported || E'\n' || key || E'\n', true);
    -- A serializable transaction does not read the table, or it could fail because of the reports of others.
    if not pg_try_advisory_xact_lock(hashtextextended(key collate "C", 7412))
       or current_setting('transaction_isolation') <> 'serializable' and exists (
              select from fencegate.rejection r
               where r.fence = shown and r.at > clock_timestamp() - interval '1 second'
                 and r.reason = report_refusal.reason and r.relation = report_refusal.relation and r.client = session_user
                 and r.presented is not distinct from report_refusal.presented) then
        return;
    end if;
    insert into fencegate.rejection (fence, reason, presented, current, late, source, client, relation)
    select shown, reason, presented, current,
           (select clock_timestamp() - t.granted_at from fencegate.current_token t where t.name = shown and t.number = current),
           'report', session_user, relation
    returning rejection.id into id;
    if id % 256 = 0 then
        perform fencegate.prune_rejections();
    end if;
end;
$$;


--
-- Name: require_durable_commit(); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.require_durable_commit() RETURNS void
    LANGUAGE plpgsql
    AS $$
begin
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    perform pg_logical_emit_message(true, 'fencegate', ''::text);
end;
$$;


--
-- Name: require_fence_name(text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.require_fence_name(name text) RETURNS void
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    AS $$
begin
    if not fencegate.is_fence_name(name) then
        raise exception 'not the name of a fence: %', coalesce('"' || left(name, 200) || '"', 'null')
            using errcode = 'ZF004', hint = 'A name has 1 to 200 bytes, no slash and no control character, and is not . or ..';
    end if;
end;
$$;


--
-- Name: require_token(text, text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.require_token(fence text, token text) RETURNS void
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    AS $_$
begin
    if not fencegate.is_token(token) then
        raise exception 'fence "%": this is not a token', fence
            using errcode = 'ZF004', detail = case
                when token is null then 'It is null.'
                when token = '' then 'It is empty.'
                when token ~ '^[0-9]+$' then 'It is a number without the secret part.'
                else format('It has %s characters.', length(token)) end,
            hint = 'A token looks like 1042-9f86d081884c7d659a2feaa0c55ad015. fencegate.acquire returns one.';
    end if;
end;
$_$;


--
-- Name: server_run(); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.server_run() RETURNS text
    LANGUAGE sql STABLE PARALLEL SAFE
    RETURN ((EXTRACT(epoch FROM pg_postmaster_start_time()) || ' '::text) || pg_relation_filepath('fencegate.current_token'::regclass));


--
-- Name: take(text, bigint, bigint, text, uuid, text, text, uuid); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.take(fence text, number bigint DEFAULT NULL::bigint, over bigint DEFAULT NULL::bigint, server_run text DEFAULT NULL::text, generation uuid DEFAULT NULL::uuid, service text DEFAULT NULL::text, label text DEFAULT NULL::text, nonce uuid DEFAULT gen_random_uuid()) RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '5s'
    AS $$
declare
    run text := fencegate.server_run();
    seen fencegate.current_token;
    next fencegate.current_token;
    token text;
begin
    if nonce is null then
        raise exception 'the nonce is null' using errcode = 'null_value_not_allowed', hint = 'Leave it out, or pass a random UUID.';
    end if;
    loop
        seen := fencegate.read_fence(fence);
        next := seen;
        -- The number that this request gives, also when it is repeated because its answer was lost.
        next.number := coalesce(greatest(number, over + 1), seen.number);
        token := fencegate.make_token(next.number, nonce, run);
        next.holder := fencegate.token_hash(token);
        if seen.number = next.number and seen.holder = next.holder then
            perform fencegate.require_durable_commit();
            return token;
        end if;
        if server_run <> run or generation <> seen.generation or over <> seen.number or (over is null and number <= seen.number) then
            return null;
        end if;
        if number is null and over is null then
            next.number := seen.number + 1;
            token := fencegate.make_token(next.number, nonce, run);
            next.holder := fencegate.token_hash(token);
        end if;
        next.ttl := null;
        next.service := left(service, 200);
        -- Room for the name of a gateway's client and the number of its lock: later that client has to have the same label.
        next.label := left(label, 250);
        -- If another request has changed the row since, compare again with the same arguments: perhaps it was this one, sent twice.
        if fencegate.replace_token(seen, next) then
            return token;
        end if;
    end loop;
end;
$$;


--
-- Name: timeline(); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.timeline() RETURNS text
    LANGUAGE plpgsql STABLE
    AS $$
begin
    -- pg_control_checkpoint() still names the old timeline for some seconds after a promotion.
    return concat_ws(' ', (pg_control_system()).system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8),
                     pg_relation_filepath('fencegate.current_token'));
exception when insufficient_privilege or feature_not_supported or undefined_function then
    return fencegate.server_run();
end;
$$;


--
-- Name: token_hash(text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.token_hash(token text) RETURNS bytea
    LANGUAGE sql STABLE PARALLEL SAFE
    RETURN sha256(convert_to(token, 'UTF8'::name));


--
-- Name: token_lock(bytea); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.token_lock(holder bytea) RETURNS bigint
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN ((('x'::text || encode(substr(holder, 1, 8), 'hex'::text)))::bit(64))::bigint;


--
-- Name: try_enter(text, text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.try_enter(fence text, token text) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
    if fencegate.admits(fence, fencegate.token_hash(token)) then
        return fencegate.use_token(token) is not null;
    end if;
    return false;
end;
$$;


--
-- Name: unprotect(regclass); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.unprotect(target regclass) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
    part record;
begin
    if exists (select from pg_class c where c.oid = target and c.relispartition) then
        raise exception '% is a partition', target
            using errcode = 'wrong_object_type', hint = 'Unprotect the partitioned table, and with it all partitions.';
    end if;
    for part in
        with recursive tree (id) as (
            select target::oid union select i.inhrelid from pg_inherits i join tree on i.inhparent = tree.id)
        select tree.id::regclass as name, t.tgname
          from tree left join pg_trigger t on t.tgrelid = tree.id and t.tgparentid = 0
               and t.tgfoid in ('fencegate.check_row()'::regprocedure, 'fencegate.check_statement()'::regprocedure)
    loop
        if part.tgname is not null then
            execute format('drop trigger %I on %s', part.tgname, part.name);
        end if;
        perform fencegate.remember_protection(part.name, null, null, null, null);
    end loop;
end;
$$;


--
-- Name: unprotect_schema(regnamespace); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.unprotect_schema(target regnamespace) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
    delete from fencegate.protected_schema p where p.name = target::name;
    if not exists (select from fencegate.protected_schema) then
        drop event trigger if exists fencegate_ddl_command_end;
        drop event trigger if exists fencegate_sql_drop;
    end if;
end;
$$;


--
-- Name: use_token(text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.use_token(token text) RETURNS void
    LANGUAGE plpgsql
    AS $$
declare
    entered text := coalesce(current_setting('fencegate.token', true), '');
begin
    if token <> all (string_to_array(entered, ' ')) then
        entered := set_config('fencegate.token', rtrim(token || ' ' || entered), true);
    end if;
end;
$$;


--
-- Name: wait(text, interval, interval, text, text); Type: PROCEDURE; Schema: fencegate; Owner: -
--

CREATE PROCEDURE fencegate.wait(IN fence text, IN timeout interval, IN ttl interval DEFAULT '00:00:30'::interval, IN label text DEFAULT NULL::text, INOUT token text DEFAULT NULL::text)
    LANGUAGE plpgsql
    AS $$
declare
    give_up timestamptz := clock_timestamp() + timeout;
    nonce uuid := gen_random_uuid();
begin
    loop
        begin
            token := fencegate.acquire(fence, ttl, label, nonce);
        exception when lock_not_available then
            -- The last holder's transaction is still open.
            token := null;
        end;
        commit;
        exit when token is not null or clock_timestamp() >= give_up;
        perform pg_sleep(0.05 + random() * 0.1);
    end loop;
end;
$$;


--
-- Name: write_record(text, bigint, bytea, text, bytea, text); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.write_record(token_fence text, token_number bigint, token_holder bytea, record_key text, content bytea, record_type text, OUT outcome text, OUT item integer, OUT version bigint, OUT existed boolean, OUT current bigint, OUT fence text, OUT key text) RETURNS record
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '50ms'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    AS $$
#variable_conflict use_column
declare
    present record;
    setting text;
begin
    if current_setting('transaction_isolation') <> 'read committed' then
        raise exception 'fencegate.write_record needs a read committed transaction'
            using errcode = 'invalid_transaction_state', hint = 'begin isolation level read committed';
    end if;
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        setting := set_config('synchronous_commit', 'on', true);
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


--
-- Name: write_records(text[], bigint[], bytea[], integer[], text[], boolean[], bytea[], text[], smallint[], bigint[], integer[], boolean); Type: FUNCTION; Schema: fencegate; Owner: -
--

CREATE FUNCTION fencegate.write_records(fences text[], numbers bigint[], holders bytea[], tokens integer[], keys text[], puts boolean[], contents bytea[], content_types text[], conditions smallint[], versions bigint[], replaced integer[], waits boolean) RETURNS TABLE(outcome text, item integer, version bigint, existed boolean, current bigint, fence text, key text)
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '10ms'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    SET enable_seqscan TO 'off'
    AS $$
#variable_conflict use_column
declare
    run text := fencegate.server_run();
    free boolean[];
    verdicts text[];
    found_versions bigint[];
    writable boolean[];
    setting text;
    now bigint;
    -- Whether all are puts without a condition.
    plain boolean := waits and true = all (puts) and 0 = all (conditions);
begin
    if current_setting('transaction_isolation') <> 'read committed' then
        raise exception 'fencegate.write_records needs a read committed transaction'
            using errcode = 'invalid_transaction_state', hint = 'begin isolation level read committed';
    end if;
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        setting := set_config('synchronous_commit', 'on', true);
    end if;

    -- As in fencegate.admits: the locks, then in a later statement the rows. A batch never waits for a token that is being replaced.
    free := array(
        select pg_try_advisory_xact_lock_shared(fencegate.token_lock(t.holder))
          from unnest(holders) with ordinality t(holder, n) order by t.n);
    verdicts := array(
        select case when not free[t.n] then 'busy'
                    when c.holder is distinct from t.holder then 'stale'
                    when c.server_run is distinct from run then 'not-renewed'
                    else 'admit' end
          from unnest(fences, holders) with ordinality t(fence, holder, n)
          left join fencegate.current_token c on c.name = t.fence
         order by t.n);
    if exists (select from unnest(verdicts) v where v <> 'admit') then
        return query
            select verdicts[t.n], t.n::int, null::bigint, null::boolean, c.number, null::text, null::text
              from unnest(fences) with ordinality t(fence, n)
              left join fencegate.current_token c on c.name = t.fence
             where verdicts[t.n] <> 'admit';
    end if;
    now := fencegate.new_version();

    if waits then
        setting := set_config('lock_timeout', '50ms', true);
    end if;

    if not plain then
        -- Joins the queues for locked records: `skip locked` alone would hardly ever find a busy one free.
        if waits then
            perform from unnest(tokens, keys) w(token, key)
                    cross join lateral (
                        select from fencegate.record r
                         where verdicts[w.token] = 'admit' and r.fence = fences[w.token] and r.key = w.key for update) r;
        end if;
        -- Locks the rows that are free, in their order.
        found_versions := array(
            select r.version
              from unnest(tokens, keys) with ordinality w(token, key, n)
              left join lateral (
                  select r.version from fencegate.record r
                   where verdicts[w.token] = 'admit' and r.fence = fences[w.token] and r.key = w.key
                     for update skip locked) r on true
             order by w.n);
        -- Null if the row exists, but is not free.
        writable := array(
            select case when found_versions[w.n] is null and exists (
                            select from fencegate.record r where r.fence = fences[w.token] and r.key = w.key) then null
                        when w.condition = 0 then true
                        when w.condition = 1 then found_versions[w.n] is null
                        when w.condition = 2 then found_versions[w.n] is not null
                        else found_versions[w.n] is not distinct from w.version end
              from unnest(tokens, keys, conditions, versions) with ordinality w(token, key, condition, version, n)
             order by w.n);
        return query
            select case when writable[w.n] is null then 'again' else 'condition' end, w.n::int, found_versions[w.n],
                   null::boolean, null::bigint, null::text, null::text
              from unnest(tokens) with ordinality w(token, n)
             where verdicts[w.token] = 'admit' and writable[w.n] is not true;

        -- A record that was absent a moment ago may have been made since.
        return query
            with made as (
                insert into fencegate.record (fence, key, value, content_type, version, token)
                select fences[w.token], w.key, w.content, w.content_type, now, numbers[w.token]
                  from unnest(tokens, keys, puts, contents, content_types, conditions)
                       with ordinality w(token, key, put, content, content_type, condition, n)
                 where verdicts[w.token] = 'admit' and writable[w.n] and w.put and w.condition = 1
                 order by w.n
                on conflict (fence, key) do nothing
                returning fence, key, version
            )
            select case when m.version is null then 'again' else 'written' end, w.n::int, m.version, false,
                   null::bigint, null::text, null::text
              from unnest(tokens, keys, puts, conditions) with ordinality w(token, key, put, condition, n)
              left join made m on m.fence = fences[w.token] and m.key = w.key
             where verdicts[w.token] = 'admit' and writable[w.n] and w.put and w.condition = 1;

        delete from fencegate.record r
         using unnest(tokens, keys, puts) with ordinality w(token, key, put, n)
         where verdicts[w.token] = 'admit' and writable[w.n] and not w.put
           and r.fence = fences[w.token] and r.key = w.key;
        return query
            select 'written', w.n::int, null::bigint, found_versions[w.n] is not null, null::bigint, null::text, null::text
              from unnest(tokens, puts) with ordinality w(token, put, n)
             where verdicts[w.token] = 'admit' and writable[w.n] and not w.put;
    end if;

    return query
        insert into fencegate.record as r (fence, key, value, content_type, version, token)
        select fences[w.token], w.key, w.content, w.content_type, now + w.replaced, numbers[w.token]
          from unnest(tokens, keys, puts, contents, content_types, conditions, replaced)
               with ordinality w(token, key, put, content, content_type, condition, replaced, n)
         where verdicts[w.token] = 'admit' and (plain or (writable[w.n] and w.put and w.condition <> 1))
         order by w.n
        on conflict (fence, key) do update
            set value = excluded.value, content_type = excluded.content_type,
                -- The replaced puts have the versions just below.
                version = greatest(excluded.version, r.version + 1 + (excluded.version - now)),
                token = excluded.token, updated_at = clock_timestamp()
        returning 'written', null::int, r.version, r.xmax <> 0, null::bigint, r.fence, r.key;
end;
$$;


--
-- Name: t; Type: TABLE; Schema: app_schema; Owner: -
--

CREATE TABLE app_schema.t (
    id integer
);


--
-- Name: fences; Type: VIEW; Schema: fencegate; Owner: -
--

CREATE VIEW fencegate.fences AS
 SELECT t.name,
    t.number,
    ((t.holder IS NOT NULL) AND COALESCE((t.expires_at > clock_timestamp()), true)) AS held,
    t.service,
    t.label,
    t.granted_at,
    t.ttl,
    t.expires_at
   FROM fencegate.current_token t
  WHERE (t.granted_at IS NOT NULL);


--
-- Name: idempotency_key; Type: TABLE; Schema: fencegate; Owner: -
--

CREATE TABLE fencegate.idempotency_key (
    scope bytea NOT NULL,
    fingerprint bytea NOT NULL,
    versions bigint[],
    existed boolean[],
    expires_at timestamp with time zone NOT NULL,
    CONSTRAINT idempotency_key_fingerprint_check CHECK ((octet_length(fingerprint) = 32)),
    CONSTRAINT idempotency_key_scope_check CHECK ((octet_length(scope) = 32))
);


--
-- Name: TABLE idempotency_key; Type: COMMENT; Schema: fencegate; Owner: -
--

COMMENT ON TABLE fencegate.idempotency_key IS 'Answers to requests with an idempotency key.';


--
-- Name: migration; Type: TABLE; Schema: fencegate; Owner: -
--

CREATE TABLE fencegate.migration (
    version bigint NOT NULL,
    description text NOT NULL,
    installed_on timestamp with time zone DEFAULT now() NOT NULL,
    success boolean NOT NULL,
    checksum bytea NOT NULL,
    execution_time bigint NOT NULL
);


--
-- Name: number_floor; Type: TABLE; Schema: fencegate; Owner: -
--

CREATE TABLE fencegate.number_floor (
    number bigint NOT NULL
);

ALTER TABLE ONLY fencegate.number_floor REPLICA IDENTITY FULL;


--
-- Name: TABLE number_floor; Type: COMMENT; Schema: fencegate; Owner: -
--

COMMENT ON TABLE fencegate.number_floor IS 'The highest number that a deleted fence had.';


--
-- Name: protected_schema; Type: TABLE; Schema: fencegate; Owner: -
--

CREATE TABLE fencegate.protected_schema (
    name name NOT NULL,
    fence text NOT NULL,
    schema oid
);


--
-- Name: TABLE protected_schema; Type: COMMENT; Schema: fencegate; Owner: -
--

COMMENT ON TABLE fencegate.protected_schema IS 'Schemas whose definitions are protected.';


--
-- Name: record; Type: TABLE; Schema: fencegate; Owner: -
--

CREATE TABLE fencegate.record (
    fence text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    value bytea NOT NULL,
    content_type text NOT NULL,
    version bigint NOT NULL,
    token bigint NOT NULL,
    updated_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT record_key_check CHECK (((octet_length(key) >= 1) AND (octet_length(key) <= 1024)))
)
WITH (fillfactor='90');


--
-- Name: TABLE record; Type: COMMENT; Schema: fencegate; Owner: -
--

COMMENT ON TABLE fencegate.record IS 'Records that clients write through the gateway.';


--
-- Name: rejection_id_seq; Type: SEQUENCE; Schema: fencegate; Owner: -
--

ALTER TABLE fencegate.rejection ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME fencegate.rejection_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


--
-- Name: invoice; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.invoice (
    id integer NOT NULL,
    paid boolean DEFAULT false
);


--
-- Name: job; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.job (
    id integer NOT NULL,
    fence text,
    done boolean DEFAULT false
);


--
-- Name: reported; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.reported (
    id integer
);


--
-- Data for Name: t; Type: TABLE DATA; Schema: app_schema; Owner: -
--

COPY app_schema.t (id) FROM stdin;
\.


--
-- Data for Name: current_token; Type: TABLE DATA; Schema: fencegate; Owner: -
--

COPY fencegate.current_token (name, number, holder, server_run, timeline, generation, ttl, expires_at, service, label, granted_at) FROM stdin;
billing	1	\\x98d288de62604c5b3d5146c16735da012b29028750941cd3b0704d0a08293415	1798092500.045815 base/5/16393	7722748480812991307 00000001 base/5/16393	1b7af796-3d5a-4bdb-8b06-32bb52a181b3	24:00:00	2026-12-25 06:08:20.342377+00	postgres	bar	2026-12-24 06:08:20.342378+00
spare	1	\\x93b447d80432d7d6089e124600189142290ecf0f716424be2af11555d189f54e	1798092500.045815 base/5/16393	7722748480812991307 00000001 base/5/16393	e1448f90-4e7a-4dcf-ac5c-f9a44299716f	00:00:02	2026-12-24 06:08:22.344646+00	postgres	bar	2026-12-24 06:08:20.344646+00
external	42	\\x206a2708f4d971b22c9df0473086f2e2824db48068007ab7e758f49afd6aa91d	1798092500.045815 base/5/16393	7722748480812991307 00000001 base/5/16393	1c06863a-004c-4d17-af75-6c7b650aebd1	\N	\N	redis	\N	2026-12-24 06:08:20.384791+00
sql-lease	1	\\x918113e57181104f2cc60c259b2639de4876b5d7cf44bef1659cf59f1cac33f0	1798092500.045815 base/5/16393	7722748480812991307 00000001 base/5/16393	035e0ff8-1e8c-46ec-8790-e0986551a804	1 day	2026-12-25 06:08:20.400555+00	postgres	label	2026-12-24 06:08:20.400557+00
\.


--
-- Data for Name: idempotency_key; Type: TABLE DATA; Schema: fencegate; Owner: -
--

COPY fencegate.idempotency_key (scope, fingerprint, versions, existed, expires_at) FROM stdin;
\\x1489f5b79b698240eddee4e3c7947de087d6cf40041c416a9363381b80479acc	\\xefa4692b506244f015a4e42bcee41cdf1a63400a27f8c7550a9c98c6f3eb6ebe	{1798092500350565}	{f}	2026-12-25 06:08:20.348925+00
\.


--
-- Data for Name: migration; Type: TABLE DATA; Schema: fencegate; Owner: -
--

COPY fencegate.migration (version, description, installed_on, success, checksum, execution_time) FROM stdin;
20261217000000	create tables	2026-12-24 06:08:20.147034+00	t	\\xb67afcafdbeb3183367b2f47248db8668ec0816710f1d05c979cc3de18bba2cd0c02d768d9101c108bfbf300e046a308	13989058
20261223000000	drop write records	2026-12-24 06:08:20.147034+00	t	\\x94482b2f47a844cced104fbf36d1e3655d1c08056de5cad0fd59e6acc1acb3d5853187ef92b73e4cbc7d2824cfe25169	1438433
20261224000000	drop acquire	2026-12-24 06:08:20.147034+00	t	\\x83928405883289d191b71b836a52a595894daaaaddc7a446d715fcbe69fb2c3f6094a4ce72a6475c834356671ab99f50	227167
20261225000000	replicate number floor	2026-12-24 06:08:20.147034+00	t	\\x76e901b15d43d67dec289f1ae77bdaa03c2933dfc1f961878fcd0e0d0760038c6b81a0af3c5f26cf19d13dc6c85cb90f	181259
20261225000001	follow schemas	2026-12-24 06:08:20.147034+00	t	\\x32a1c3d63c991ef70efe5024607247801e968d236f4d8cdb283fc4b485a70c067090dc437c652ef10cd3bcf8d635253e	626248
\.


--
-- Data for Name: number_floor; Type: TABLE DATA; Schema: fencegate; Owner: -
--

COPY fencegate.number_floor (number) FROM stdin;
0
\.


--
-- Data for Name: protected_schema; Type: TABLE DATA; Schema: fencegate; Owner: -
--

COPY fencegate.protected_schema (name, fence, schema) FROM stdin;
app_schema	migrations	16537
\.


--
-- Data for Name: protected_table; Type: TABLE DATA; Schema: fencegate; Owner: -
--

COPY fencegate.protected_table (schema_name, table_name, relation, fence, fence_column, mode, operations) FROM stdin;
public	invoice	16523	billing	\N	enforce	{insert,update,delete}
public	job	16529	\N	fence	enforce	{update,delete}
public	reported	16548	billing	\N	report	{insert,update,delete}
\.


--
-- Data for Name: record; Type: TABLE DATA; Schema: fencegate; Owner: -
--

COPY fencegate.record (fence, key, value, content_type, version, token, updated_at) FROM stdin;
billing	plain	\\x7b226e223a20317d	application/json	1798092500346478	1	2026-12-24 06:08:20.34648+00
billing	dir/ü name	\\x68656c6c6f	text/plain	1798092500347688	1	2026-12-24 06:08:20.347689+00
billing	once	\\x31	application/json	1798092500350565	1	2026-12-24 06:08:20.350813+00
\.


--
-- Data for Name: rejection; Type: TABLE DATA; Schema: fencegate; Owner: -
--

COPY fencegate.rejection (id, at, fence, reason, presented, current, late, source, client, relation, count) FROM stdin;
1	2026-12-24 06:08:20.366541+00	billing	missing	\N	\N	\N	report	app	public.reported	1
2	2026-12-24 06:08:20.366671+00	billing	stale	1	1	00:00:00.024295	gateway	anonymous	\N	1
\.


--
-- Data for Name: invoice; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.invoice (id, paid) FROM stdin;
1	f
2	f
3	f
4	f
5	f
\.


--
-- Data for Name: job; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.job (id, fence, done) FROM stdin;
1	worker-1	f
2	\N	f
\.


--
-- Data for Name: reported; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.reported (id) FROM stdin;
1
\.


--
-- Name: rejection_id_seq; Type: SEQUENCE SET; Schema: fencegate; Owner: -
--

SELECT pg_catalog.setval('fencegate.rejection_id_seq', 2, true);


--
-- Name: current_token current_token_pkey; Type: CONSTRAINT; Schema: fencegate; Owner: -
--

ALTER TABLE ONLY fencegate.current_token
    ADD CONSTRAINT current_token_pkey PRIMARY KEY (name);


--
-- Name: idempotency_key idempotency_key_pkey; Type: CONSTRAINT; Schema: fencegate; Owner: -
--

ALTER TABLE ONLY fencegate.idempotency_key
    ADD CONSTRAINT idempotency_key_pkey PRIMARY KEY (scope);


--
-- Name: migration migration_pkey; Type: CONSTRAINT; Schema: fencegate; Owner: -
--

ALTER TABLE ONLY fencegate.migration
    ADD CONSTRAINT migration_pkey PRIMARY KEY (version);


--
-- Name: protected_schema protected_schema_pkey; Type: CONSTRAINT; Schema: fencegate; Owner: -
--

ALTER TABLE ONLY fencegate.protected_schema
    ADD CONSTRAINT protected_schema_pkey PRIMARY KEY (name);


--
-- Name: protected_table protected_table_pkey; Type: CONSTRAINT; Schema: fencegate; Owner: -
--

ALTER TABLE ONLY fencegate.protected_table
    ADD CONSTRAINT protected_table_pkey PRIMARY KEY (schema_name, table_name);


--
-- Name: record record_pkey; Type: CONSTRAINT; Schema: fencegate; Owner: -
--

ALTER TABLE ONLY fencegate.record
    ADD CONSTRAINT record_pkey PRIMARY KEY (fence, key);


--
-- Name: rejection rejection_pkey; Type: CONSTRAINT; Schema: fencegate; Owner: -
--

ALTER TABLE ONLY fencegate.rejection
    ADD CONSTRAINT rejection_pkey PRIMARY KEY (id);


--
-- Name: invoice invoice_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.invoice
    ADD CONSTRAINT invoice_pkey PRIMARY KEY (id);


--
-- Name: job job_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.job
    ADD CONSTRAINT job_pkey PRIMARY KEY (id);


--
-- Name: idempotency_key_expires_at; Type: INDEX; Schema: fencegate; Owner: -
--

CREATE INDEX idempotency_key_expires_at ON fencegate.idempotency_key USING btree (expires_at);


--
-- Name: number_floor_has_one_row; Type: INDEX; Schema: fencegate; Owner: -
--

CREATE UNIQUE INDEX number_floor_has_one_row ON fencegate.number_floor USING btree ((true));


--
-- Name: rejection_fence; Type: INDEX; Schema: fencegate; Owner: -
--

CREATE INDEX rejection_fence ON fencegate.rejection USING btree (fence, id);


--
-- Name: invoice fencegate_partition; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER fencegate_partition AFTER INSERT OR DELETE OR UPDATE ON public.invoice FOR EACH ROW WHEN ((pg_partition_root('public.invoice'::regclass) IS NOT NULL)) EXECUTE FUNCTION fencegate.check_row('fence', 'billing', 'enforce');


--
-- Name: reported fencegate_partition; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER fencegate_partition AFTER INSERT OR DELETE OR UPDATE ON public.reported FOR EACH ROW WHEN ((pg_partition_root('public.reported'::regclass) IS NOT NULL)) EXECUTE FUNCTION fencegate.check_row('fence', 'billing', 'report');


--
-- Name: invoice fencegate_row; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER fencegate_row AFTER INSERT OR DELETE OR UPDATE ON public.invoice FOR EACH ROW EXECUTE FUNCTION fencegate.check_row('fence', 'billing', 'enforce');

ALTER TABLE public.invoice ENABLE REPLICA TRIGGER fencegate_row;


--
-- Name: job fencegate_row; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER fencegate_row AFTER DELETE OR UPDATE ON public.job FOR EACH ROW EXECUTE FUNCTION fencegate.check_row('fence_column', 'fence', 'enforce');

ALTER TABLE public.job ENABLE ALWAYS TRIGGER fencegate_row;


--
-- Name: reported fencegate_row; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER fencegate_row AFTER INSERT OR DELETE OR UPDATE ON public.reported FOR EACH ROW EXECUTE FUNCTION fencegate.check_row('fence', 'billing', 'report');

ALTER TABLE public.reported ENABLE REPLICA TRIGGER fencegate_row;


--
-- Name: invoice fencegate_statement; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER fencegate_statement BEFORE INSERT OR DELETE OR UPDATE OR TRUNCATE ON public.invoice FOR EACH STATEMENT EXECUTE FUNCTION fencegate.check_statement('fence', 'billing', 'enforce');

ALTER TABLE public.invoice ENABLE ALWAYS TRIGGER fencegate_statement;


--
-- Name: job fencegate_statement; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER fencegate_statement BEFORE TRUNCATE ON public.job FOR EACH STATEMENT EXECUTE FUNCTION fencegate.check_statement('fence_column', 'fence', 'enforce');

ALTER TABLE public.job ENABLE ALWAYS TRIGGER fencegate_statement;


--
-- Name: reported fencegate_statement; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER fencegate_statement BEFORE INSERT OR DELETE OR UPDATE OR TRUNCATE ON public.reported FOR EACH STATEMENT EXECUTE FUNCTION fencegate.check_statement('fence', 'billing', 'report');

ALTER TABLE public.reported ENABLE ALWAYS TRIGGER fencegate_statement;


--
-- Name: SCHEMA fencegate; Type: ACL; Schema: -; Owner: -
--

GRANT USAGE ON SCHEMA fencegate TO app;


--
-- Name: FUNCTION admits(fence text, hash bytea); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.admits(fence text, hash bytea) FROM PUBLIC;


--
-- Name: FUNCTION check_write(fence text, relation oid, is_report boolean); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.check_write(fence text, relation oid, is_report boolean) FROM PUBLIC;


--
-- Name: FUNCTION delete_idle_fences(idle interval); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.delete_idle_fences(idle interval) FROM PUBLIC;


--
-- Name: FUNCTION end_writers(holder bytea); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.end_writers(holder bytea) FROM PUBLIC;


--
-- Name: FUNCTION force_release(fence text, number bigint); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.force_release(fence text, number bigint) FROM PUBLIC;


--
-- Name: FUNCTION is_lone_enter(message text); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.is_lone_enter(message text) FROM PUBLIC;


--
-- Name: FUNCTION is_token(token text); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.is_token(token text) FROM PUBLIC;


--
-- Name: FUNCTION limit_idle_time(longest text); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.limit_idle_time(longest text) FROM PUBLIC;


--
-- Name: FUNCTION make_token(number bigint, nonce uuid, server_run text); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.make_token(number bigint, nonce uuid, server_run text) FROM PUBLIC;


--
-- Name: FUNCTION new_version(); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.new_version() FROM PUBLIC;


--
-- Name: FUNCTION prepare_handover(); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.prepare_handover() FROM PUBLIC;


--
-- Name: FUNCTION protect_schema(target regnamespace, fence text); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.protect_schema(target regnamespace, fence text) FROM PUBLIC;


--
-- Name: FUNCTION prune_rejections(keep bigint); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.prune_rejections(keep bigint) FROM PUBLIC;


--
-- Name: FUNCTION read_fence(fence text); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.read_fence(fence text) FROM PUBLIC;


--
-- Name: FUNCTION refuse(reason text, fence text, tokens text, current bigint, relation text); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.refuse(reason text, fence text, tokens text, current bigint, relation text) FROM PUBLIC;


--
-- Name: FUNCTION replace_token(seen fencegate.current_token, next fencegate.current_token); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.replace_token(seen fencegate.current_token, next fencegate.current_token) FROM PUBLIC;


--
-- Name: FUNCTION report_refusal(reason text, fence text, presented bigint, current bigint, relation text); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.report_refusal(reason text, fence text, presented bigint, current bigint, relation text) FROM PUBLIC;


--
-- Name: FUNCTION require_durable_commit(); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.require_durable_commit() FROM PUBLIC;


--
-- Name: FUNCTION require_token(fence text, token text); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.require_token(fence text, token text) FROM PUBLIC;


--
-- Name: FUNCTION token_hash(token text); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.token_hash(token text) FROM PUBLIC;


--
-- Name: FUNCTION token_lock(holder bytea); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.token_lock(holder bytea) FROM PUBLIC;


--
-- Name: FUNCTION unprotect_schema(target regnamespace); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.unprotect_schema(target regnamespace) FROM PUBLIC;


--
-- Name: FUNCTION use_token(token text); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.use_token(token text) FROM PUBLIC;


--
-- Name: FUNCTION write_record(token_fence text, token_number bigint, token_holder bytea, record_key text, content bytea, record_type text, OUT outcome text, OUT item integer, OUT version bigint, OUT existed boolean, OUT current bigint, OUT fence text, OUT key text); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.write_record(token_fence text, token_number bigint, token_holder bytea, record_key text, content bytea, record_type text, OUT outcome text, OUT item integer, OUT version bigint, OUT existed boolean, OUT current bigint, OUT fence text, OUT key text) FROM PUBLIC;


--
-- Name: FUNCTION write_records(fences text[], numbers bigint[], holders bytea[], tokens integer[], keys text[], puts boolean[], contents bytea[], content_types text[], conditions smallint[], versions bigint[], replaced integer[], waits boolean); Type: ACL; Schema: fencegate; Owner: -
--

REVOKE ALL ON FUNCTION fencegate.write_records(fences text[], numbers bigint[], holders bytea[], tokens integer[], keys text[], puts boolean[], contents bytea[], content_types text[], conditions smallint[], versions bigint[], replaced integer[], waits boolean) FROM PUBLIC;


--
-- Name: TABLE fences; Type: ACL; Schema: fencegate; Owner: -
--

GRANT SELECT ON TABLE fencegate.fences TO PUBLIC;


--
-- Name: TABLE invoice; Type: ACL; Schema: public; Owner: -
--

GRANT ALL ON TABLE public.invoice TO app;


--
-- Name: TABLE job; Type: ACL; Schema: public; Owner: -
--

GRANT ALL ON TABLE public.job TO app;


--
-- Name: TABLE reported; Type: ACL; Schema: public; Owner: -
--

GRANT ALL ON TABLE public.reported TO app;


--
-- Name: fencegate_ddl_command_end; Type: EVENT TRIGGER; Schema: -; Owner: -
--

CREATE EVENT TRIGGER fencegate_ddl_command_end ON ddl_command_end
   EXECUTE FUNCTION fencegate.check_schema_change();

ALTER EVENT TRIGGER fencegate_ddl_command_end ENABLE ALWAYS;


--
-- Name: fencegate_sql_drop; Type: EVENT TRIGGER; Schema: -; Owner: -
--

CREATE EVENT TRIGGER fencegate_sql_drop ON sql_drop
   EXECUTE FUNCTION fencegate.check_schema_change();

ALTER EVENT TRIGGER fencegate_sql_drop ENABLE ALWAYS;


--
-- PostgreSQL database dump complete
--


