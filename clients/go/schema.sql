-- Installs fencegate, or upgrades it from any earlier release. It is safe to run twice at once, and on a
-- live database. It is one statement, so it happens as a whole or not at all:
--
--   psql -v ON_ERROR_STOP=1 -f sql/schema.sql DATABASE
--
-- tools/generate-schema makes sql/schema.sql from sql/install/template.sql and the files that it names.
do $fencegate$
declare
    -- Rises with every change of this script.
    revision constant int := 15;
    installed int;
    owner regrole;
    path text := pg_catalog.current_setting('search_path');
    messages text := pg_catalog.current_setting('client_min_messages');
    -- The newest migration that a dump without data has made.
    dumped bigint;
    step record;
begin
    -- Two runs at once would fail with "tuple concurrently updated".
    perform pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtextextended('fencegate.migrate', 7411));
    select n.nspowner into owner from pg_catalog.pg_namespace n where n.nspname = 'fencegate';
    -- Read, not called: the function of a foreign schema would run with this role's rights.
    select substring(p.prosrc from '[0-9]+') into installed
      from pg_catalog.pg_proc p
     where p.pronamespace = pg_catalog.to_regnamespace('fencegate') and p.proname = 'revision';
    if installed > revision then
        raise notice 'the schema fencegate is newer than this script: nothing was changed';
        return;
    elsif owner is null then
        create schema fencegate;
    elsif pg_catalog.to_regclass('fencegate.epoch') is not null then
        raise exception 'the schema fencegate was made by a version from before the first release. Stop its '
                        'clients, save the table fencegate.record if you need it, run '
                        '`drop schema fencegate cascade`, migrate, and protect your tables again';
    elsif not exists (
        select from pg_catalog.pg_roles r
         where r.rolname = current_user
           and r.oid in (owner, (select c.relowner from pg_catalog.pg_class c
                                  where c.oid = pg_catalog.to_regclass('fencegate.migration'))))
    then
        if installed = revision then
            raise notice 'the schema fencegate is current, and belongs to %: nothing was changed', owner;
            return;
        end if;
        -- The owner of a schema can replace its functions, which run with the rights of their creator.
        raise exception 'the schema fencegate belongs to the role %, and you are %: migrate as %, or change '
                        'the owner of the schema and of everything in it', owner, current_user, owner;
    end if;
    set local search_path = pg_catalog, pg_temp;
    set local client_min_messages = warning;

    create table if not exists fencegate.migration (
        version        bigint primary key,
        description    text not null,
        installed_on   timestamptz not null default now(),
        success        boolean not null,
        checksum       bytea not null,
        execution_time bigint not null
    );
    -- `pg_dump --schema-only` keeps the comment, but not the rows. The first release wrote no comment.
    if to_regclass('fencegate.current_token') is not null and not exists (select from fencegate.migration) then
        dumped := coalesce(substring(obj_description('fencegate.migration'::regclass) from '[0-9]{14}'),
                           '20261225000001');
    end if;

    for step in
        select * from (values
 (20261217000000, 'create tables',
  'b67afcafdbeb3183367b2f47248db8668ec0816710f1d05c979cc3de18bba2cd0c02d768d9101c108bfbf300e046a308', $file$
-- Tables of fencegate, all in the schema fencegate. Functions are in sql/, one file each, and every `migrate` applies them again.

-- The newest token of each fence. A write is accepted if its token is this one.
create table fencegate.current_token (
    -- The fence.
    name       text collate "C" primary key check (octet_length(name) between 1 and 200),
    -- Number of the current token, or of the last one. It only rises.
    number     bigint not null default 0 check (number >= 0),
    -- SHA-256 of the current token. Null: no token may write.
    holder     bytea check (octet_length(holder) = 32),
    -- Run of the database server in which the token was granted or last renewed: fencegate.server_run().
    server_run text,
    -- fencegate.timeline() at that moment. A restart keeps it; a promotion, a restore and a copy do not.
    timeline   text,
    -- Changed by a force release only.
    generation uuid not null default gen_random_uuid(),
    -- Of leases that this database grants. Null where the lock is in another service.
    ttl        interval,
    -- From then on another client may acquire. Until one does, the token may write.
    expires_at timestamptz,
    -- For people: the lock service, the holder's label, and when the token was granted.
    service    text,
    label      text,
    granted_at timestamptz
) with (fillfactor = 50);

comment on table fencegate.current_token is 'The newest token of each fence: the one that may write.';

-- Records that the gateway stores.
create table fencegate.record (
    fence        text collate "C" not null,
    key          text collate "C" not null check (octet_length(key) between 1 and 1024),
    value        bytea not null,
    content_type text not null,
    -- Microseconds since 1970, and above the record's last version. So no version comes twice, even when a failover lost commits.
    version      bigint not null,
    -- Number of the token that wrote it.
    token        bigint not null,
    updated_at   timestamptz not null default clock_timestamp(),
    primary key (fence, key)
) with (fillfactor = 90);

comment on table fencegate.record is 'Records that clients write through the gateway.';

-- Answers to requests with an idempotency key, recorded in the transaction of their write.
create table fencegate.idempotency_key (
    -- SHA-256 of client, method, path and key.
    scope       bytea primary key check (octet_length(scope) = 32),
    -- SHA-256 of the request without its token.
    fingerprint bytea not null check (octet_length(fingerprint) = 32),
    -- For each write, the version that it left (null: no record) and whether there was a record before. Both are null only
    -- inside the transaction that writes.
    versions    bigint[],
    existed     boolean[],
    expires_at  timestamptz not null
);

create index idempotency_key_expires_at on fencegate.idempotency_key (expires_at);

comment on table fencegate.idempotency_key is 'Answers to requests with an idempotency key.';

-- The newest refused writes.
create table fencegate.rejection (
    id        bigint generated always as identity primary key,
    at        timestamptz not null default clock_timestamp(),
    -- Empty where a row of a protected table names no fence.
    fence     text collate "C" not null,
    reason    text not null,
    -- Numbers of the refused token and of the current one.
    presented bigint,
    current   bigint,
    -- Time since the current token was granted.
    late      interval,
    -- guard: a program's transaction; gateway; report: a protected table in report mode, which let the write pass.
    source    text not null check (source in ('guard', 'gateway', 'report')),
    client    text not null,
    -- The protected table.
    relation  text,
    -- Number of refusals in the second before.
    count     bigint not null default 1 check (count > 0)
);

create index rejection_fence on fencegate.rejection (fence, id);

comment on table fencegate.rejection is 'The newest refused writes.';

-- Arguments of fencegate.protect, so that `doctor` finds tables that have lost their triggers.
create table fencegate.protected_table (
    schema_name  name not null,
    table_name   name not null,
    relation     oid not null,
    fence        text,
    fence_column name,
    mode         text not null check (mode in ('enforce', 'report')),
    -- insert, update, delete.
    operations   text[] not null,
    primary key (schema_name, table_name)
);

comment on table fencegate.protected_table is 'Tables that fencegate.protect was called for.';

-- Schemas that fencegate.protect_schema was called for.
create table fencegate.protected_schema (
    name  name primary key,
    fence text not null
);

comment on table fencegate.protected_schema is 'Schemas whose definitions are protected.';

-- One row: no deleted fence had a token with a higher number. See sql/delete_idle_fences.sql.
create table fencegate.number_floor (
    number bigint not null
);

create unique index number_floor_has_one_row on fencegate.number_floor ((true));

insert into fencegate.number_floor values (0);

comment on table fencegate.number_floor is 'The highest number that a deleted fence had.';
$file$)
,(20261223000000, 'drop write records',
  '94482b2f47a844cced104fbf36d1e3655d1c08056de5cad0fd59e6acc1acb3d5853187ef92b73e4cbc7d2824cfe25169', $file$
-- An argument has another name and meaning since. `create or replace` cannot change it, so `fencegate migrate` makes the function anew.
do $$
declare
    old regprocedure := to_regprocedure('fencegate.write_records(text[], bigint[], bytea[], int[], text[], boolean[], bytea[], text[], '
                                        'smallint[], bigint[], int[], boolean)');
begin
    if old is not null then
        execute format('drop function %s', old);
    end if;
end;
$$;
$file$)
,(20261224000000, 'drop acquire',
  '83928405883289d191b71b836a52a595894daaaaddc7a446d715fcbe69fb2c3f6094a4ce72a6475c834356671ab99f50', $file$
-- It has one more argument since. `fencegate migrate` makes the function anew, beside which the old one would make calls ambiguous.
do $$
declare
    old regprocedure := to_regprocedure('fencegate.acquire(text, interval, text, uuid)');
begin
    if old is not null then
        execute format('drop function %s', old);
    end if;
end;
$$;
$file$)
,(20261225000000, 'replicate number floor',
  '76e901b15d43d67dec289f1ae77bdaa03c2933dfc1f961878fcd0e0d0760038c6b81a0af3c5f26cf19d13dc6c85cb90f', $file$
-- Without this, a publication of all tables stops fencegate.delete_idle_fences: the table has no primary key.
alter table fencegate.number_floor replica identity full;
$file$)
,(20261225000001, 'follow schemas',
  '32a1c3d63c991ef70efe5024607247801e968d236f4d8cdb283fc4b485a70c067090dc437c652ef10cd3bcf8d635253e', $file$
-- The schema's number in pg_namespace, by which fencegate.check_schema_change recognizes it under a new name.
alter table fencegate.protected_schema add column schema oid;

update fencegate.protected_schema p set schema = n.oid from pg_namespace n where n.nspname = p.name;
$file$)
,(20261226000010, 'reserve fences',
  'c4af8eb3e81386297316c36981fc37d675657c50d9c0be1ca56508278449a69c4776566f12cf271837b776f66dd1cab0', $file$
-- How long no other client can acquire the fence, from granted_at on, even after a release. Null: it is free after its lease.
--
-- Each transaction under a token keeps the table from being changed until it ends, and all others would wait behind this statement. So it
-- waits for a moment only, and lets them pass before it tries again.
do $$
declare
    give_up timestamptz := clock_timestamp() + interval '1 min';
    present text := current_setting('lock_timeout');
begin
    loop
        begin
            perform set_config('lock_timeout', '200ms', true);
            alter table fencegate.current_token add column once interval;
            perform set_config('lock_timeout', present, true);
            return;
        exception when lock_not_available then
            if clock_timestamp() > give_up then
                raise exception 'a transaction has used the table fencegate.current_token for a minute'
                    using errcode = 'lock_not_available', hint = 'Migrate again after its end: see pg_stat_activity.';
            end if;
            perform pg_sleep(0.3);
        end;
    end loop;
end;
$$;

-- They have one more argument since. `fencegate migrate` makes them anew, beside which the old ones would make calls ambiguous.
do $$
declare
    old text;
begin
    foreach old in array array['acquire(text, interval, text, uuid, bigint)', 'release(text, text)', 'release(text, text, boolean)',
                               'take(text, bigint, bigint, text, uuid, text, text, uuid)'] loop
        if to_regprocedure('fencegate.' || old) is not null then
            execute 'drop function fencegate.' || old;
        end if;
    end loop;
end;
$$;
$file$)
,(20261226000011, 'drop renew',
  '637d59cfa80a117430dc7576cca9ac6e8fb7284bda207c6f5b11226c652e5c8d1a05d6662d07a70d858881880630712e', $file$
-- They have more arguments since. `fencegate migrate` makes them anew, beside which the old ones would make calls ambiguous.
do $$
declare
    old text;
begin
    foreach old in array array['renew(text, text)', 'end_writers(bytea)'] loop
        if to_regprocedure('fencegate.' || old) is not null then
            execute 'drop function fencegate.' || old;
        end if;
    end loop;
end;
$$;
$file$)
,(20261226000030, 'index fences in use',
  'c7bf03652c07de692891f4784bef11b7dabc2a00e1bf010eb711e780ec0f1bb5fba7b00b387c67d0e11b7ed73b2707b8', $file$
-- For lists of the held and reserved fences among a million free ones.
create index current_token_in_use on fencegate.current_token (name) where holder is not null or once is not null;
$file$)
,(20261226000031, 'drop use token',
  'eecffd31aaaf65a3a40a4d4cadeec691ae8bbbbe2fbd9e02131b22ce4945f642acf86e16adf8463f29cea7c8914b0a87', $file$
-- fencegate.add_token replaces it.
drop function if exists fencegate.use_token(text);
$file$)
,(20261226000050, 'create waiters',
  'c30ea2aae0cba02ba86bef3dc39823cc9c3ca17c25feb98aa26a579cc35a005123f0b6e45cbcda9cc07301cc56a427c3', $file$
-- Clients that wait for a fence. Unlogged: after a crash each of them asks again, and gets a new place.
create unlogged table fencegate.waiter (
    fence      text collate "C" not null,
    -- The nonce of the client's requests.
    nonce      uuid not null,
    -- Its place in the queue.
    since      timestamptz not null default clock_timestamp(),
    -- A client that has not asked again by then has given up.
    expires_at timestamptz not null,
    primary key (fence, nonce)
) with (fillfactor = 50);

comment on table fencegate.waiter is 'Clients that wait for a fence, in the order in which they came.';
$file$)
,(20261226000051, 'drop release',
  'c2c67f0a5d6a5ddbdb83586630837d2b607aeedc9c33112b18819d6c60b072959baa0fb8648afc493012cc8b53aa01a3', $file$
-- It has one more argument since. `fencegate migrate` makes the function anew, beside which the old one would make calls ambiguous.
do $$
declare
    old regprocedure := to_regprocedure('fencegate.release(text, text)');
begin
    if old is not null then
        execute format('drop function %s', old);
    end if;
end;
$$;
$file$)
,(20261226000052, 'drop acquire many',
  'd2bac5e55a5910fd017881d13c48762dd6d8b920bdd86011b316b498ff3c697472cdfd3bc14486d358f6f55da4a20b53', $file$
-- They have one more argument since. `fencegate migrate` makes them anew, beside which the old ones would make calls ambiguous.
drop function if exists fencegate.acquire_many(text[], interval, text, uuid, boolean);
drop function if exists fencegate.acquire_many_as_owner(text[], interval, text, uuid, boolean);
$file$)
,(20261227000000, 'note outside leases',
  'd3663ab72a19fd739050cab116ebdd833939c86c2df9cd99baf624b3034c72ee17daf8c9ed01564b38ce5b8db5a0951d', $file$
-- Each transaction under a token keeps current_token from being changed until it ends, and all others would
-- wait behind this statement. So it waits for a moment only, and lets them pass before it tries again.
do $$
declare
    give_up timestamptz := clock_timestamp() + interval '1 min';
    present text := current_setting('lock_timeout');
begin
    loop
        begin
            perform set_config('lock_timeout', '200ms', true);
            -- All at once: a client that has one of them and waits for another would cause a deadlock later.
            if to_regclass('fencegate.fences') is not null then
                lock table fencegate.fences;
            end if;
            lock table fencegate.waiter, fencegate.current_token;
            perform set_config('lock_timeout', present, true);
            return;
        exception when lock_not_available then
            if clock_timestamp() > give_up then
                raise exception 'a transaction has used the table fencegate.current_token for a minute'
                    using errcode = 'lock_not_available',
                          hint = 'Migrate again after its end: see pg_stat_activity.';
            end if;
            perform pg_sleep(0.3);
        end;
    end loop;
end;
$$;

alter table fencegate.current_token
    -- The ttl of a lock in another service, if its holder named it. Then expires_at is set, too.
    -- The column ttl stays null, which programs read as "the lock is in another service".
    add column lock_ttl interval,
    -- Postgres parses these again for each statement. Only functions write the table, and they check names.
    drop constraint current_token_name_check,
    drop constraint current_token_number_check,
    drop constraint current_token_holder_check;

alter table fencegate.waiter
    -- How many waiters were ahead of this one when it came, the fence's number then, and its holder's start.
    add column first_ahead int,
    add column first_number bigint,
    add column held_since timestamptz,
    -- Of a client that waits for one of so many slots. Its `fence` is a fencegate.slot_queue.
    add column slots int;
$file$)
,(20261227000001, 'create history',
  'de101b78d245e51db2dfbebd53ae7feaf037f19a9efe13b1d2e6dcd64133abf09f63e15a4ae750646a9c4f504f27fb2d', $file$
-- Leases that have ended. fencegate.record_lease writes and prunes it. People read fencegate.history.
create table fencegate.ended_lease (
    id             bigint generated always as identity,
    fence          text collate "C" not null,
    number         bigint not null,
    service        text,
    label          text,
    granted_at     timestamptz not null,
    ended_at       timestamptz not null,
    -- released, failed, expired or forced.
    outcome        text not null,
    exit_code      int,
    job            boolean not null,
    taken_over_at  timestamptz,
    -- For fencegate.record_late_release: SHA-256 of the token, and until when its release may still arrive.
    holder         bytea,
    release_due_at timestamptz,
    primary key (job, id)
);

create index ended_lease_fence on fencegate.ended_lease (fence, outcome, id);
create index ended_lease_trouble on fencegate.ended_lease (id) where outcome <> 'released';

comment on table fencegate.ended_lease is 'The newest leases that have ended.';
$file$)
,(20261227000002, 'retire lease functions',
  '9667dc0660e986fa14ec33844a4ca337307304fda1e6ab5b3a5f9712f760d667970738d518be4aa09e291703b789ed0d', $file$
-- They have more arguments since, and the old ones would make calls ambiguous. They are renamed, not dropped:
-- calls that wait for this migration would fail, and a user's view or function may depend on one. The old
-- `take`, `acquire_many` and `release` go on working, because they call the new `_as_owner` functions.
do $$
declare
    signature text;
begin
    foreach signature in array array[
        'take(text, bigint, bigint, text, uuid, text, text, uuid, interval)',
        'take_as_owner(text, bigint, bigint, text, uuid, text, text, uuid, interval)',
        'acquire_many(text[], interval, text, uuid, boolean, bigint)',
        'acquire_many_as_owner(text[], interval, text, uuid, boolean, bigint)',
        'release(text, text, boolean, boolean)',
        'release_as_owner(text, text, boolean, boolean)',
        'replace_tokens(text[], text[], bigint[], text[], uuid[], text[], text[], uuid[])'
    ] loop
        if to_regprocedure('fencegate.' || signature) is not null then
            execute format('alter function fencegate.%s rename to %s_v1',
                           signature, split_part(signature, '(', 1));
        end if;
    end loop;
end;
$$;
$file$)
        ) m (version, description, checksum, statements)
         where m.version not in (select applied.version from fencegate.migration applied)
         order by m.version
    loop
        if dumped is null or step.version > dumped then
            execute step.statements;
        end if;
        insert into fencegate.migration (version, description, success, checksum, execution_time)
        values (step.version, step.description, true, decode(step.checksum, 'hex'), 0);
    end loop;
    execute format('comment on table fencegate.migration is %L',
                   'Migrated to ' || (select max(m.version) from fencegate.migration m));

    create or replace function fencegate.revision() returns int language sql stable as $$select 15$$;


-- sql/leases/lease_end.sql
execute $file$
-- Returns when a lease expires. Null for a token from fencegate.take without a ttl.
--
-- A lock of another service outlives an outage of Postgres, during which its holder cannot extend the time in
-- the row. So it has one ttl after the start of the server.
create or replace function fencegate.lease_end(t fencegate.current_token) returns timestamptz
    language sql stable parallel safe
    return greatest(t.expires_at, pg_postmaster_start_time() + t.lock_ttl);
$file$;

-- sql/leases/clock.sql
execute $file$
-- Like clock_timestamp(), and declared stable, for the view fencegate.fences.
create or replace function fencegate.clock() returns timestamptz
    language plpgsql stable parallel safe
as $$
begin
    return clock_timestamp();
end;
$$;
$file$;

-- sql/tokens/server_run.sql
execute $file$
-- Identifies this run of the database server, on this copy of the table. A restart, a promotion, a restore, a copy and
-- `vacuum full` each change it.
create or replace function fencegate.server_run() returns text
    language sql stable parallel safe
    return extract(epoch from pg_postmaster_start_time()) || ' ' || pg_relation_filepath('fencegate.current_token');
$file$;

-- sql/tokens/timeline.sql
execute $file$
-- Identifies the history of the database: a restart keeps it, a promotion, a restore and a copy change it, because commits may then be
-- lost. Where the server does not name its timeline, as on Aurora, or never changes it, as on Neon, each run of the server counts as one.
create or replace function fencegate.timeline() returns text
    language plpgsql stable
as $$
begin
    if current_setting('neon.timeline_id', true) <> '' or to_regprocedure('pg_catalog.aurora_version()') is not null then
        return fencegate.server_run();
    end if;
    -- pg_control_checkpoint() still names the old timeline for some seconds after a promotion.
    return concat_ws(' ', (pg_control_system()).system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8),
                     pg_relation_filepath('fencegate.current_token'));
exception when insufficient_privilege or feature_not_supported or undefined_function then
    return fencegate.server_run();
end;
$$;
$file$;

-- sql/leases/is_held.sql
execute $file$
-- Returns whether a fence has a living lease, of any lock service.
--
-- A lease from before a failover or a restore is over, even before it expires: see fencegate.renew. A standby
-- cannot tell, and shows what its primary stored.
--
-- It calls no volatile function, such as pg_is_in_recovery: Postgres would then read and sort all rows for
-- the first page of the view fencegate.fences.
create or replace function fencegate.is_held(t fencegate.current_token) returns boolean
    language sql stable
    return t.holder is not null and coalesce(fencegate.lease_end(t) > fencegate.clock(), true)
       and case when t.server_run = fencegate.server_run() or current_setting('in_hot_standby') = 'on'
                then true else t.timeline = fencegate.timeline() end;
$file$;

-- sql/history/history.sql
execute $file$
-- Who held each fence, from when to when, and how the lease ended. The present holder is included.
-- fencegate.record_lease says which leases are left out, and fencegate.prune_history how many are kept.
create or replace view fencegate.history as
    select e.fence, e.number, e.service, e.label, e.granted_at, e.ended_at, e.outcome, e.exit_code, e.job,
           e.taken_over_at
      from fencegate.ended_lease e
    union all
    select t.name, t.number, t.service, t.label, t.granted_at,
           -- A failover ends a lease before its expiry, and also one without.
           case when not fencegate.is_held(t)
                then least(coalesce(t.expires_at, pg_postmaster_start_time()), fencegate.clock()) end,
           case when fencegate.is_held(t) then 'held' else 'expired' end, null, t.once is not null, null
      from fencegate.current_token t
     where t.holder is not null;
$file$;

-- sql/history/is_brief.sql
execute $file$
-- Returns whether the history leaves this lease out if it is released now, in order and not as a job.
create or replace function fencegate.is_brief(t fencegate.current_token) returns boolean
    language sql volatile
    return t.once is null and t.granted_at > clock_timestamp() - interval '1 s';
$file$;

-- sql/history/prune_history.sql
execute $file$
-- Keeps the history bounded, and waits for no lock.
--
-- A fence keeps its newest 100 leases of each outcome. So a busy fence does not push out a quiet one, and
-- failures do not push out the last success.
--
-- That is no bound where fences are named after orders or files. So with `all_fences` the newest 50,000 jobs
-- stay, and the newest 50,000 other leases. That reads the whole index, and is done for every 1,000th entry.
create or replace function fencegate.prune_history(fence text, outcome text, all_fences boolean) returns void
    language plpgsql volatile set plan_cache_mode = force_generic_plan set enable_seqscan = off
    set enable_bitmapscan = off set enable_hashjoin = off set enable_mergejoin = off set jit = off
as $$
declare
    is_job boolean;
    newest_to_go bigint;
begin
    select e.id into newest_to_go from fencegate.ended_lease e
     where e.fence = prune_history.fence collate "C" and e.outcome = prune_history.outcome
     order by e.id desc offset 100 limit 1;
    if found then
        delete from fencegate.ended_lease
         where ctid = any (array(
            select e.ctid from fencegate.ended_lease e
             where e.fence = prune_history.fence collate "C" and e.outcome = prune_history.outcome
               and e.id <= newest_to_go
               for update skip locked));
    end if;
    if not all_fences then
        return;
    end if;
    foreach is_job in array array[false, true] loop
        select e.id into newest_to_go from fencegate.ended_lease e
         where e.job = is_job order by e.id desc offset 50000 limit 1;
        delete from fencegate.ended_lease
         where ctid = any (array(
            select e.ctid from fencegate.ended_lease e where e.job = is_job and e.id <= newest_to_go
               for update skip locked));
    end loop;
end;
$$;
$file$;

-- sql/history/prune_rejections.sql
execute $file$
-- Deletes the oldest rejections beyond `keep`, at most 5,000 at a time. It waits for no lock.
create or replace function fencegate.prune_rejections(keep bigint default 10000) returns void
    language sql volatile security definer set search_path = pg_catalog, pg_temp
begin atomic
    delete from fencegate.rejection
     where id in (select r.id from fencegate.rejection r
                   where r.id <= (select max(newest.id) from fencegate.rejection newest) - keep
                   order by r.id limit 5000 for update skip locked);
end;
$file$;

-- sql/history/record_late_release.sql
execute $file$
-- Corrects the history for a release that finds its token replaced.
--
-- The holder of a lock in another service releases that lock and its token at the same time. The next holder
-- of the lock may reach the database first, which looks like a takeover. It was none if the release arrives
-- within two seconds, and before the lease would have expired.
create or replace function fencegate.record_late_release(
    fence text, hash bytea, outcome text, exit_code int, job boolean
) returns void
    language plpgsql volatile
as $$
declare
    ended fencegate.current_token;
    was_job boolean;
begin
    delete from fencegate.ended_lease e
     where e.fence = record_late_release.fence collate "C" and e.outcome = 'expired' and e.holder = hash
       and e.release_due_at > clock_timestamp()
    returning e.fence, e.number, e.holder, e.service, e.label, e.granted_at, e.job
         into ended.name, ended.number, ended.holder, ended.service, ended.label, ended.granted_at, was_job;
    if found then
        perform fencegate.record_lease(ended, outcome, exit_code, job or was_job);
    end if;
end;
$$;
$file$;

-- sql/history/record_lease.sql
execute $file$
-- Adds a lease to the history, in the transaction that ends it. `ended` is the fence's row from before. It
-- does nothing if that has no holder, or if there is no outcome.
--
-- `successor` is the lock service of the client that has taken the fence over, or '' if it named none.
create or replace function fencegate.record_lease(
    ended fencegate.current_token, outcome text, exit_code int default null, job boolean default false,
    successor text default null
) returns void
    language plpgsql volatile
as $$
declare
    now timestamptz := clock_timestamp();
    is_job boolean := job is true or exit_code is not null or ended.once is not null;
    release_due_at timestamptz;
    entry bigint;
begin
    if ended.holder is null or outcome is null
       or outcome = 'released' and not is_job and fencegate.is_brief(ended) then
        return;
    end if;
    if ended.ttl is null and ended.service = successor then
        -- See fencegate.record_late_release.
        release_due_at := least(fencegate.lease_end(ended), now + interval '2 s');
    end if;
    insert into fencegate.ended_lease (fence, number, service, label, granted_at, ended_at, outcome,
                                       exit_code, job, taken_over_at, holder, release_due_at)
    values (ended.name, ended.number, ended.service, ended.label, ended.granted_at,
            case when outcome in ('expired', 'forced') then least(ended.expires_at, now)
                 else now end,
            outcome, exit_code, is_job, case when successor is not null then now end,
            case when release_due_at > now then ended.holder end, release_due_at)
    returning id into entry;
    perform fencegate.prune_history(ended.name, outcome, entry % 1000 = 0);
end;
$$;
$file$;

-- sql/history/record_rejections.sql
execute $file$
-- Stores refused writes that a program or a gateway has gathered: one entry in each array for a fence and a token.
create or replace function fencegate.record_rejections(
    source text, client text[], fence text[], reason text[], presented bigint[], current bigint[], age_ms bigint[], count bigint[]
) returns void
    language sql volatile security definer set search_path = pg_catalog, pg_temp
begin atomic
    insert into fencegate.rejection (source, at, client, fence, reason, presented, current, late, count)
    select record_rejections.source, clock_timestamp() - r.age_ms * interval '1 ms', left(r.client, 200), left(r.fence, 200),
           left(r.reason, 40), r.presented, r.current,
           clock_timestamp() - r.age_ms * interval '1 ms' - t.granted_at, r.count
      from unnest(client, fence, reason, presented, current, age_ms, count)
           as r (client, fence, reason, presented, current, age_ms, count)
      left join fencegate.current_token t on t.name = r.fence collate "C" and t.number = r.current;
    select fencegate.prune_rejections();
end;
$file$;

-- sql/history/rejections.sql
execute $file$
-- The newest refused writes, for roles that may not read the table.
create or replace view fencegate.rejections as
    select r.id, r.at, r.fence, r.reason, r.presented, r.current, r.late, r.source, r.client,
           r.relation, r.count
      from fencegate.rejection r;
$file$;

-- sql/history/troubled_fences.sql
execute $file$
-- Fences with trouble in the last 24 hours, and the newest trouble of each: failed, expired, forced or
-- refused. Each part reads a limited number of rows, so it is as quick with a million fences as with ten.
create or replace view fencegate.troubled_fences as
    select distinct on (t.name) t.name, t.at, t.trouble
      from ((select e.fence, coalesce(e.taken_over_at, e.ended_at), e.outcome from fencegate.ended_lease e
              where e.outcome <> 'released' order by e.id desc limit 5000)
            union all
            (select r.fence, r.at, 'refused' from fencegate.rejection r
              where r.fence <> '' order by r.id desc limit 5000)
            union all
            -- The holder is gone, and no other client has come yet.
            select f.name, f.expires_at, 'expired'
              from (select c.name, c.expires_at, fencegate.is_held(c) as held
                      from fencegate.current_token c where c.holder is not null order by c.name limit 10000) f
             where not f.held and f.expires_at < fencegate.clock()
           ) t (name, at, trouble)
     where t.at > fencegate.clock() - interval '24 hours'
     order by t.name, t.at desc;
$file$;

-- sql/leases/acquire.sql
execute $file$
-- The work of fencegate.acquire. Where the owner of the schema may not end a session that still writes, it raises 55P03.
create or replace function fencegate.acquire_as_owner(
    fence text, ttl interval, label text, nonce uuid,
    over bigint, once interval
) returns text
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off set jit = off
as $$
declare
    run text := fencegate.server_run();
    seen fencegate.current_token;
    next fencegate.current_token;
    token text;
begin
    perform fencegate.require_nonce(nonce), fencegate.require_ttl(ttl), fencegate.require_once(once);
    loop
        seen := fencegate.read_fence(fence);
        token := fencegate.make_token(seen.number, nonce, run);
        -- Only until the lease expires. A program that was restarted later gets another token than its predecessor, which may only be paused.
        if seen.holder = fencegate.token_hash(token) and seen.expires_at > clock_timestamp() then
            if fencegate.renew(fence, token) then
                return token;
            end if;
        end if;
        if fencegate.is_held(seen) then
            if seen.expires_at is null then
                raise exception '% is held by a lock in %: acquire it there, or release it by force', fence,
                    coalesce(seen.service, 'another service')
                    using errcode = 'ZF007', hint = 'If its holder is gone: select fencegate.force_release(...)';
            end if;
            return null;
        end if;
        if over <> seen.number or fencegate.is_reserved(seen, nonce) then
            return null;
        end if;
        next := seen;
        next.number := seen.number + 1;
        token := fencegate.make_token(next.number, nonce, run);
        next.holder := fencegate.token_hash(token);
        next.ttl := ttl;
        next.lock_ttl := null;
        next.once := once;
        next.service := 'postgres';
        next.label := left(label, 200);
        -- If another request has changed the row since, look again: perhaps it was this one, sent twice.
        if fencegate.replace_token(seen, next) then
            perform fencegate.record_lease(seen, 'expired', successor => 'postgres');
            return token;
        end if;
    end loop;
end;
$$;

-- Acquires a fence: returns its token, or null while another client holds it. The lease lasts for `ttl` unless it is renewed.
-- Raises an error if the holder called fencegate.take without a ttl: nothing tells when its lock expires.
--
-- A request that is repeated with the same nonce, because its answer was lost, returns the same token.
--
-- With `once`, no other client can acquire the fence before that time is over, counted from now, even if the lease ends earlier: for a job that
-- several machines start, and one shall run. Only fencegate.force_release ends that.
--
-- With `over`, the fence has to have this number still: fencegate.fence_state tells it. So a request that arrives when its client has long
-- given up acquires nothing, once there was another lease.
create or replace function fencegate.acquire(
    fence text, ttl interval default '30 s', label text default null, nonce uuid default gen_random_uuid(),
    over bigint default null, once interval default null
) returns text
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    token text;
    writers text;
begin
    if once is null then
        token := fencegate.acquire_free(fence, ttl, label, nonce, over, false);
        if token is not null then
            return token;
        end if;
    end if;
    begin
        return fencegate.acquire_as_owner(fence, ttl, label, nonce, over, once);
    exception when lock_not_available then
        get stacked diagnostics writers = pg_exception_detail;
        if not fencegate.end_own_sessions(writers) then
            raise;
        end if;
        return fencegate.acquire_as_owner(fence, ttl, label, nonce, over, once);
    end;
end;
$$;
$file$;

-- sql/leases/acquire_free.sql
execute $file$
-- The fast path of fencegate.acquire and fencegate.acquire_many: a fence that was released in this run of the
-- server, and is not reserved. With `takes_turns`, its queue has to be empty, or begin with this client. In
-- all other cases, bad arguments included, it returns null, and the caller takes the general path.
--
-- The steps are those of fencegate.replace_token. A fence without a holder has no writers to wait for.
create or replace function fencegate.acquire_free(
    fence text, ttl interval, label text, nonce uuid, over bigint, takes_turns boolean
) returns text
    language plpgsql volatile security definer
    set search_path = pg_catalog, pg_temp set lock_timeout = '5s' set enable_seqscan = off
    set plan_cache_mode = force_generic_plan
as $$
declare
    run text := fencegate.server_run();
    first_waiter uuid;
    is_in_time boolean;
    free record;
begin
    if (nonce is not null and fencegate.is_ttl(ttl)) is not true then
        return null;
    elsif takes_turns then
        select w.nonce, over >= w.first_number and w.expires_at > clock_timestamp()
          into first_waiter, is_in_time from fencegate.waiter w
         where w.fence = acquire_free.fence collate "C" order by w.since, w.nonce limit 1;
        if first_waiter <> nonce then
            return null;
        elsif is_in_time then
            -- The client has not given up, however many others have had their turn since its last call.
            over := null;
        end if;
    end if;
    -- Postgres computes the columns before it locks the row, and checks the conditions again afterwards.
    select fencegate.make_token(t.number + 1, nonce, run) as token, fencegate.prepare_handover() into free
      from fencegate.current_token t
     where t.name = fence collate "C" and t.holder is null and t.once is null and t.server_run = run
       and (over is null or t.number = over)
       for update skip locked;
    if not found then
        return null;
    end if;
    update fencegate.current_token t
       set number = t.number + 1, holder = fencegate.token_hash(free.token), ttl = acquire_free.ttl,
           expires_at = clock_timestamp() + acquire_free.ttl, service = 'postgres',
           label = left(acquire_free.label, 200), granted_at = clock_timestamp()
     where t.name = fence collate "C";
    if first_waiter = nonce then
        perform fencegate.leave_queues(array[fence], nonce);
    end if;
    return free.token;
end;
$$;
$file$;

-- sql/leases/acquire_many.sql
execute $file$
-- The work of fencegate.acquire_many. `writers`: for fencegate.end_own_sessions.
create or replace function fencegate.acquire_many_as_owner(
    fences text[], ttl interval, label text, nonce uuid, waits boolean, over bigint,
    once interval default null, out tokens text[], out pause interval, out writers text
)
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
as $$
declare
    wanted text;
    request uuid;
    token text;
    acquired jsonb := '{}';
    ahead int := 0;
    seen fencegate.current_token;
begin
    if coalesce(array_ndims(fences), 0) <> 1 or array_position(fences, null) is not null then
        raise exception 'fences is not a list of names' using errcode = 'invalid_parameter_value';
    end if;
    -- Also for a client that has to queue.
    perform fencegate.require_nonce(nonce), fencegate.require_ttl(ttl), fencegate.require_once(once);
    begin
        -- In the same order for every client: requests for the same fences wait for each other's rows.
        for wanted in select distinct f collate "C" from unnest(fences) f order by 1 loop
            request := case cardinality(fences) when 1 then nonce
                            else fencegate.fence_nonce(nonce, wanted) end;
            ahead := fencegate.waiters_ahead(wanted, nonce);
            select * into seen from fencegate.current_token t where t.name = wanted;
            -- A client whose answer was lost has the fence already.
            token := case
                when ahead = 0
                     or seen.expires_at > clock_timestamp() and fencegate.is_granted_to(seen, request)
                then fencegate.acquire_as_owner(wanted, ttl, label, request, over, once) end;
            if token is null then
                exit when acquired = '{}';
                -- Gives the others back.
                raise exception using errcode = 'lock_not_available';
            end if;
            acquired := acquired || jsonb_build_object(wanted, token);
        end loop;
    exception when lock_not_available then
        -- The last holder's transaction may still be open, too.
        get stacked diagnostics writers = pg_exception_detail;
        token := null;
    end;
    if token is not null then
        tokens := array(select acquired ->> f from unnest(fences) with ordinality a(f, n) order by n);
    elsif waits then
        pause := fencegate.join_queue(wanted, nonce, ahead, seen.granted_at, number => seen.number);
        return;
    end if;
    perform fencegate.leave_queues(fences, nonce);
end;
$$;

-- Acquires several fences, or one: all or none, so that two clients cannot wait for each other. Returns their
-- tokens in the same order. While another client holds or has reserved one of them, `tokens` is null: call
-- again after `pause`, with the same nonce.
--
-- Waiters get a fence in the order in which they came. A client has a place in the queue of the fence that it
-- could not get, until it fails to call again. Pass `waits => false` to ask only once, and with the last call
-- before giving up.
--
-- `over` is for a single fence. It and `once` are as in fencegate.acquire, but at its turn after a release, a
-- waiter may pass any number that the fence has had since it came. That saves it a second call.
create or replace function fencegate.acquire_many(
    fences text[], ttl interval default '30 s', label text default null, nonce uuid default gen_random_uuid(),
    waits boolean default true, over bigint default null, once interval default null,
    out tokens text[], out pause interval
)
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    writers text;
begin
    if cardinality(fences) = 1 and once is null then
        begin
            tokens := array[fencegate.acquire_free(fences[1], ttl, label, nonce, over, true)];
        exception when lock_not_available then
            -- The whole table was locked for five seconds.
            pause := case when waits then interval '50 ms' end;
            return;
        end;
        if tokens[1] is not null then
            return;
        end if;
    end if;
    loop
        select a.tokens, a.pause, a.writers into tokens, pause, writers
          from fencegate.acquire_many_as_owner(fences, ttl, label, nonce, waits, over, once) a;
        -- The next call finds the fence free.
        exit when fencegate.end_own_sessions(writers) is not true or waits;
    end loop;
end;
$$;
$file$;

-- sql/leases/acquire_slot.sql
execute $file$
-- The work of fencegate.acquire_slot. `writers`: for fencegate.end_own_sessions.
create or replace function fencegate.acquire_slot_as_owner(
    name text, slots int, ttl interval, label text, nonce uuid, waits boolean,
    out fence text, out token text, out pause interval, out writers text
)
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
as $$
declare
    prefix text := name || '.slot-';
    queue text := fencegate.slot_queue(prefix);
    own int;
    free int[];
    lowest int;
    held_since timestamptz;
    ahead int;
    slot int;
begin
    if (slots between 1 and 1000) is not true then
        raise exception 'slots is from 1 to 1000, not %', coalesce(slots::text, 'null')
            using errcode = 'invalid_parameter_value';
    end if;
    perform fencegate.require_fence_name(name), fencegate.require_fence_name(prefix || slots),
            fencegate.require_ttl(ttl), fencegate.require_nonce(nonce);
    -- A request that is sent twice must not get two slots.
    perform pg_advisory_xact_lock(hashtextextended(queue || nonce, 7411));

    -- Released slots come first, since the holder of an expired one may only be slow. The others are in
    -- random order, so that a writer that cannot be disconnected does not block every call.
    select min(s.n) filter (where s.is_own), min(s.n) filter (where s.is_free), max(s.granted_at),
           array_agg(s.n order by case when s.holder is not null then random() end nulls first, s.n)
               filter (where s.is_free)
      into own, lowest, held_since, free
      from (select n, c.holder, c.granted_at,
                   fencegate.is_held(c.t)
                       and fencegate.is_granted_to(c.t, fencegate.fence_nonce(nonce, c.name)) as is_own,
                   (fencegate.is_held(c.t) or fencegate.is_reserved(c.t, null)) is not true as is_free
              from generate_series(1, slots) n
              left join lateral (select t, t.name, t.holder, t.granted_at from fencegate.current_token t
                                  where t.name = (prefix || n) collate "C" offset 0) c on true) s;
    ahead := fencegate.waiters_ahead(queue, nonce, lowest);

    -- One free slot is left for each waiter ahead.
    foreach slot in array case when own is null then coalesce(free[ahead + 1:], '{}') else array[own] end loop
        begin
            token := fencegate.acquire_as_owner(prefix || slot, ttl, label,
                                                fencegate.fence_nonce(nonce, prefix || slot), null, null);
            if token is null then
                -- Unlocks the slot's row: two clients that each kept one could wait for each other.
                raise exception using errcode = 'ZF007';
            end if;
            fence := prefix || slot;
            exit;
        exception
            when sqlstate 'ZF007' then
                -- Another client was faster.
                null;
            when lock_not_available then
                get stacked diagnostics writers = pg_exception_detail;
                exit;
        end;
    end loop;

    if token is null and waits then
        pause := fencegate.join_queue(queue, nonce, ahead, held_since, slots);
        return;
    end if;
    perform fencegate.leave_queues(array[queue], nonce);
    -- Two releases in a row have woken the same waiter.
    if token is not null and cardinality(free) > 1 then
        perform fencegate.wake_next(fence);
    end if;
end;
$$;

-- Acquires one of the fences `NAME.slot-1` to `NAME.slot-N`, so that at most N clients work at once. Returns
-- that fence and its token. While all are held, both are null: call again after `pause`, with the same nonce.
--
-- All slots of a name have one queue, and the first waiter gets whichever slot is free first. `waits` is as
-- in fencegate.acquire_many.
create or replace function fencegate.acquire_slot(
    name text, slots int, ttl interval default '30 s', label text default null,
    nonce uuid default gen_random_uuid(), waits boolean default true,
    out fence text, out token text, out pause interval
)
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    writers text;
begin
    loop
        select a.fence, a.token, a.pause, a.writers into fence, token, pause, writers
          from fencegate.acquire_slot_as_owner(name, slots, ttl, label, nonce, waits) a;
        -- The next call finds the slot free.
        exit when fencegate.end_own_sessions(writers) is not true or waits;
    end loop;
end;
$$;
$file$;

-- sql/leases/count_waiters.sql
execute $file$
-- Returns how many clients wait for a fence. Null on a standby, which cannot read an unlogged table.
create or replace function fencegate.count_waiters(fence text) returns int
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp
as $$
begin
    if pg_is_in_recovery() then
        return null;
    end if;
    return (select count(*) from fencegate.waiter w
             where w.fence in (count_waiters.fence collate "C", fencegate.slot_queue(count_waiters.fence))
               and w.expires_at > clock_timestamp());
end;
$$;
$file$;

-- sql/leases/delete_idle_fences.sql
execute $file$
-- Deletes free fences that were last acquired a while ago, and returns their number. For applications that name a fence after each order or
-- file. A call deletes 10,000 at most, and nothing while another session does the same. Gateways call it by themselves.
--
-- An old token stays refused, and a new one never equals an old one, because of these rules:
--   1. Numbers do not start again. A token is made of its number, the request's nonce and the server run. If a deleted fence began at 1 again,
--      a delayed duplicate of its first request would bring back that token, which was released long ago. So fencegate.number_floor keeps the
--      highest number of all deleted fences, and fencegate.read_fence makes new rows with it. The numbers of etcd and ZooKeeper rise over
--      all fences, so those of new locks are above the floor.
--   2. The new row has another generation. So a client that read the fence's state before, and comes late, is refused by fencegate.take.
--   3. No transaction writes under the old token. After a release none does. An expired token may still write, so its advisory lock is taken
--      exclusively first; a fence whose lock is not free stays.
--   4. A living lease stays, and so does a fence that is reserved. A token from fencegate.take without a ttl
--      has no expiry. Its row stays until it is released, or until its holder has not renewed it for a while
--      after a restart of the server.
create or replace function fencegate.delete_idle_fences(idle interval default '30 days') returns bigint
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
as $$
declare
    before timestamptz := clock_timestamp() - idle;
    -- Without the table's file, which `vacuum full` changes.
    started text := split_part(fencegate.server_run(), ' ', 1);
    seen fencegate.current_token;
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
        select * from fencegate.current_token t
         where case when t.holder is null then coalesce(t.granted_at, t.expires_at, '-infinity')
                    when t.expires_at is not null then fencegate.lease_end(t)
                    when split_part(t.server_run, ' ', 1) <> started then pg_postmaster_start_time() end < before
           and (t.granted_at + t.once > clock_timestamp()) is not true
           for update skip locked
    loop
        if seen.holder is not null then
            continue when not pg_try_advisory_xact_lock(fencegate.token_lock(seen.holder));
            token_locks := token_locks + 1;
            perform fencegate.record_lease(seen, 'expired');
        end if;
        delete from fencegate.current_token t where t.name = seen.name;
        highest := greatest(highest, seen.number);
        deleted := deleted + 1;
        -- The rows stay locked until the transaction ends. The server has memory for a few thousand advisory locks of all sessions.
        exit when deleted = 10000 or token_locks = 1000;
    end loop;
    if deleted > 0 then
        -- A dump without data leaves the row out.
        insert into fencegate.number_floor as f values (highest)
        on conflict ((true)) do update set number = excluded.number where f.number < excluded.number;
    end if;
    delete from fencegate.waiter w where w.expires_at < before;
    return deleted;
end;
$$;
$file$;

-- sql/leases/end_own_sessions.sql
execute $file$
-- Ends the sessions that still write under a replaced lease, as far as the caller may: each role may end its own. `key` is that of the token's
-- advisory lock, from the error of fencegate.end_writers. Returns whether a session was ended.
create or replace function fencegate.end_own_sessions(key text) returns boolean
    language plpgsql volatile strict set search_path = pg_catalog, pg_temp
as $$
declare
    writer int;
    ended boolean := false;
begin
    if key !~ '^-?[0-9]+$' then
        return false;
    end if;
    for writer in select w.pid from fencegate.writers(key::bigint) w loop
        begin
            ended := pg_terminate_backend(writer) or ended;
        exception when insufficient_privilege then
            null;
        end;
    end loop;
    return ended;
end;
$$;
$file$;

-- sql/leases/end_writers.sql
execute $file$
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
                        using errcode = 'lock_not_available', detail = key, hint = 'Try again after its end.';
                end if;
                raise log 'fencegate: session % still writes under a lease that is over, and % may not end it: pg_signal_backend allows that, '
                          'but not for superusers', writer, current_user;
            end;
        end loop;
        earlier_transactions := transactions;
        begin
            perform pg_advisory_xact_lock(key);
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
$file$;

-- sql/leases/fence_nonce.sql
execute $file$
-- Returns the nonce for one fence of a request that names several. With the request's own nonce, two fences
-- could have the same token.
create or replace function fencegate.fence_nonce(nonce uuid, fence text) returns uuid
    language sql stable parallel safe
    return encode(substr(sha256(uuid_send(nonce) || convert_to(fence, 'UTF8')), 1, 16), 'hex')::uuid;
$file$;

-- sql/leases/fence_state.sql
execute $file$
-- Returns the state that fencegate.take compares. Call it before you acquire or renew the lock.
create or replace function fencegate.fence_state(fence text, out number bigint, out server_run text, out generation uuid)
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off set jit = off
as $$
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
$file$;

-- sql/leases/fences.sql
execute $file$
-- The holder of each fence that was ever acquired. Before `reserved_until` no other client can acquire it,
-- also if it is not held. `waiting` counts the clients that Postgres keeps in its queue meanwhile.
create or replace view fencegate.fences as
    select t.name, t.number, fencegate.is_held(t) as held, t.service, t.label, t.granted_at, t.ttl,
           fencegate.lease_end(t) as expires_at, t.granted_at + t.once as reserved_until, t.lock_ttl,
           case when t.holder is null and t.once is null then 0
                else fencegate.count_waiters(t.name) end as waiting
      from fencegate.current_token t
     where t.granted_at is not null;
$file$;

-- sql/leases/force_release.sql
execute $file$
-- Ends the lease of a fence without its token, for operators, and the time for which it is reserved. Returns whether there was a lease. The new
-- generation ends acquisitions that are under way.
--
-- If the lock is in another service, read the fence's number, delete the lock, and pass the number here: a client that has acquired the fence since
-- then keeps its lease.
create or replace function fencegate.force_release(fence text, number bigint default null) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off set jit = off
as $$
declare
    seen fencegate.current_token;
    next fencegate.current_token;
begin
    loop
        seen := fencegate.read_fence(fence);
        if number <> seen.number then
            update fencegate.current_token t set generation = gen_random_uuid() where t.name = fence collate "C";
            -- The next holder of the deleted lock was faster: see fencegate.record_late_release.
            update fencegate.ended_lease e set outcome = 'forced'
             where e.fence = force_release.fence collate "C" and e.outcome = 'expired'
               and e.number = force_release.number and e.release_due_at > clock_timestamp();
            return false;
        end if;
        next := seen;
        next.holder := null;
        next.ttl := null;
        next.lock_ttl := null;
        next.once := null;
        next.generation := gen_random_uuid();
        if fencegate.replace_token(seen, next) then
            perform fencegate.record_lease(seen, 'forced'), fencegate.wake_next(fence);
            return seen.holder is not null;
        end if;
    end loop;
end;
$$;
$file$;

-- sql/tokens/token_hash.sql
execute $file$
-- SHA-256 of a token. Tokens are stored in no other form. Declared stable, as convert_to is: Postgres inlines it only then.
create or replace function fencegate.token_hash(token text) returns bytea
    language sql stable parallel safe
    return sha256(convert_to(token, 'UTF8'));
$file$;

-- sql/tokens/make_token.sql
execute $file$
-- Makes a token: its number, and a secret that depends on the server run, so that no later run can grant the same token again.
-- `src/token.rs` computes the same secret.
create or replace function fencegate.make_token(number bigint, nonce uuid, server_run text) returns text
    language sql stable parallel safe
    return number || '-' || left(encode(sha256(uuid_send(nonce) || convert_to(server_run, 'UTF8')), 'hex'), 32);
$file$;

-- sql/leases/is_granted_to.sql
execute $file$
-- Returns whether a request with this nonce has acquired the fence. Its client asks again if the answer was
-- lost.
create or replace function fencegate.is_granted_to(t fencegate.current_token, nonce uuid) returns boolean
    language sql stable
    return t.holder is not null
       and t.holder = fencegate.token_hash(fencegate.make_token(t.number, nonce, t.server_run));
$file$;

-- sql/leases/is_held_elsewhere.sql
execute $file$
-- Returns whether the holder of a lock in this service has to wait: another service has granted a lease that
-- still lives. Between two holders of one service, that service has decided already.
--
-- A token without an expiry keeps no lock holder waiting, because nothing would end the wait if its own
-- holder had died.
create or replace function fencegate.is_held_elsewhere(t fencegate.current_token, service text)
    returns boolean
    language sql stable
    return (t.ttl is not null or t.lock_ttl is not null and t.service is distinct from left(service, 200))
       and fencegate.is_held(t);
$file$;

-- sql/leases/is_renewable.sql
execute $file$
-- Returns whether the holder of a fence may renew its lease. fencegate.renew gives the reasons.
create or replace function fencegate.is_renewable(t fencegate.current_token, run text) returns boolean
    language sql stable
    return case when t.server_run = run then true
                else t.timeline = fencegate.timeline()
                     and (t.ttl is null or t.expires_at > pg_postmaster_start_time() - interval '10 min') end;
$file$;

-- sql/leases/is_reserved.sql
execute $file$
-- Returns whether a fence is reserved: its last holder has acquired it with `once`, and that time is not over. The request that reserved it may
-- be repeated with its nonce, because its answer was lost.
create or replace function fencegate.is_reserved(seen fencegate.current_token, nonce uuid) returns boolean
    language sql volatile
    return seen.granted_at + seen.once > clock_timestamp()
           and fencegate.is_granted_to(seen, nonce) is not true;
$file$;

-- sql/leases/is_ttl.sql
execute $file$
-- Returns whether a lease can last for so long.
create or replace function fencegate.is_ttl(ttl interval) returns boolean
    language sql immutable parallel safe
    return ttl between '100 ms' and '1 day';
$file$;

-- sql/leases/join_queue.sql
execute $file$
-- Gives a client a place in a queue, or keeps its place. Returns the pause before its next call, after which
-- the place lasts for another second. `held_since`: when the present holder acquired the fence.
-- `number`: the fence's, at present.
--
-- The pause is a fifth of the time until the client's turn, at the pace of the queue. With more, a waiter that
-- oversleeps would lower the pace, and the others would oversleep in turn. It is at most 10 to 50 ms for each
-- place. That limit grows after ten seconds of waiting, up to two seconds.
create or replace function fencegate.join_queue(
    queue text, nonce uuid, ahead int, held_since timestamptz,
    slots int default null, number bigint default null
) returns interval
    language plpgsql volatile
as $$
declare
    now timestamptz := clock_timestamp();
    place fencegate.waiter;
    -- In seconds: the time that each holder has taken since the client came, and the longest pause.
    pace float8;
    longest float8;
    pause interval;
begin
    select * into place from fencegate.waiter w
     where w.fence = queue collate "C" and w.nonce = join_queue.nonce;
    pace := date_part('epoch', now - coalesce(place.held_since, held_since, now))
            / greatest(place.first_ahead - ahead + 1, 1);
    longest := (0.01 + 0.04 * random()) * (ahead + 1)
               * greatest(1, date_part('epoch', now - place.since) / 10);
    pause := make_interval(
        secs => least(greatest(pace * (0.05 + 0.2 * ahead), 0.001 * (ahead + 1)), longest, 2));
    -- Most calls write nothing.
    if place.expires_at is null or place.expires_at < now + pause + interval '0.5 s' then
        insert into fencegate.waiter (fence, nonce, expires_at, first_ahead, first_number, held_since, slots)
        values (queue, nonce, now + pause + interval '1 s', ahead, number, coalesce(held_since, now), slots)
            on conflict on constraint waiter_pkey do update set expires_at = excluded.expires_at;
    end if;
    return pause;
end;
$$;
$file$;

-- sql/leases/leave_queues.sql
execute $file$
-- Removes a client from these queues, and with it the waiters that gave up more than a minute ago.
create or replace function fencegate.leave_queues(queues text[], nonce uuid) returns void
    language plpgsql volatile
as $$
begin
    delete from fencegate.waiter
     where ctid = any (array(
        select w.ctid from fencegate.waiter w
         where w.fence = any (queues collate "C")
           and (w.nonce = leave_queues.nonce or w.expires_at < clock_timestamp() - interval '1 min')
           for update skip locked));
end;
$$;
$file$;

-- sql/leases/limit_idle_time.sql
execute $file$
-- Has the server end this session if it stays idle in its transaction for longer: a client that stalls there keeps others waiting.
create or replace function fencegate.limit_idle_time(longest text) returns void
    language plpgsql volatile
as $$
declare
    present text := current_setting('idle_in_transaction_session_timeout');
begin
    if present = '0' or present::interval > longest::interval then
        present := set_config('idle_in_transaction_session_timeout', longest, true);
    end if;
end;
$$;
$file$;

-- sql/leases/missing_grant.sql
execute $file$
-- Returns the statement that lets fencegate end the session of any job that stalls and keeps the next one waiting; null if it may do so already.
-- Without that right, each role ends its own sessions only.
create or replace function fencegate.missing_grant() returns text
    language sql stable set search_path = pg_catalog, pg_temp
begin atomic
    select format('grant pg_signal_backend to %I', r.rolname)
      from pg_namespace n join pg_roles r on r.oid = n.nspowner
     where n.nspname = 'fencegate' and not pg_has_role(r.oid, 'pg_signal_backend', 'usage');
end;
$file$;

-- sql/leases/prepare_handover.sql
execute $file$
-- Prepares this transaction to change the token of a fence.
create or replace function fencegate.prepare_handover() returns void
    language plpgsql volatile
as $$
declare
    -- An assignment starts no executor, as `perform` would.
    is_done boolean;
begin
    if current_setting('transaction_isolation') not like 'read %' then
        raise exception 'a fence is acquired and released at read committed only'
            using errcode = 'invalid_transaction_state', detail = 'An older snapshot would hide what the last holder wrote.',
                  hint = 'Do it in a separate transaction, with begin isolation level read committed or set default_transaction_isolation';
    end if;
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    if current_setting('client_min_messages') = 'error' then
        -- The client has to learn it if the commit does not wait for a synchronous standby to the end.
        perform set_config('client_min_messages', 'warning', true);
    end if;
    -- Until this transaction commits, no other client gets the fence: the server disconnects a client that never does.
    is_done := fencegate.limit_idle_time('3s') is null;
end;
$$;
$file$;

-- sql/leases/read_fence.sql
execute $file$
-- Returns the row of a fence, and makes it if there is none.
create or replace function fencegate.read_fence(fence text) returns fencegate.current_token
    language plpgsql volatile
as $$
declare
    seen fencegate.current_token;
begin
    select * into seen from fencegate.current_token t where t.name = fence collate "C";
    if not found then
        perform fencegate.require_fence_name(fence);
        -- The time is for fencegate.delete_idle_fences, if no client ever acquires the fence.
        insert into fencegate.current_token (name, expires_at) values (fence, clock_timestamp()) on conflict do nothing;
        -- In a later statement than the insert, which waits for a transaction that deletes the fence: see fencegate.delete_idle_fences.
        update fencegate.current_token t set number = f.number from fencegate.number_floor f
         where t.name = fence collate "C" and t.granted_at is null and t.number < f.number;
        -- Until this transaction commits, no other client can use the fence.
        perform fencegate.limit_idle_time('3s');
        select * into seen from fencegate.current_token t where t.name = fence collate "C";
    end if;
    return seen;
end;
$$;
$file$;

-- sql/leases/release.sql
execute $file$
-- The work of fencegate.release. Where the owner of the schema may not end a session that still writes, it
-- raises 55P03.
create or replace function fencegate.release_as_owner(
    fence text, token text, end_writers boolean, unused boolean,
    failed boolean default false, exit_code int default null, job boolean default false
) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off
as $$
declare
    hash bytea := fencegate.token_hash(token);
    -- Null for a lease that was not used: it must not count as a run that succeeded.
    outcome text := case when failed or exit_code <> 0 then 'failed'
                         when unused is not true then 'released' end;
    seen fencegate.current_token;
    next fencegate.current_token;
begin
    perform fencegate.require_token(fence, token);
    perform pg_advisory_xact_lock(fencegate.takeover_lock(hash));
    if not end_writers then
        perform fencegate.wait_for_writers(fence, token);
    end if;
    loop
        select * into seen from fencegate.current_token t
         where t.name = fence collate "C" and t.holder = hash;
        if not found then
            perform fencegate.require_durable_commit();
            perform fencegate.record_late_release(fence, hash, outcome, exit_code, job);
            return false;
        end if;
        next := seen;
        next.holder := null;
        next.ttl := null;
        next.lock_ttl := null;
        next.once := case when unused is not true then seen.once end;
        if fencegate.replace_token(seen, next) then
            perform fencegate.record_lease(seen, outcome, exit_code, job), fencegate.wake_next(fence);
            return true;
        end if;
    end loop;
end;
$$;

-- Releases a fence: after the commit nothing is written under the token any more, not even by a delayed
-- duplicate of an old request. Returns false if the lease was over already.
--
-- A fence that was acquired with `once` stays reserved, unless it was `unused`: then the job has not begun,
-- and another client may run it.
--
-- A transaction that still writes under the token is disconnected after half a second. With
-- `end_writers => false` it stays, and the call fails with object_in_use: the client has forgotten to commit.
--
-- `failed`, `exit_code` and `job` are for the view fencegate.history. An exit code implies a job, and one
-- other than 0 a failure.
create or replace function fencegate.release(
    fence text, token text, end_writers boolean default true, unused boolean default false,
    failed boolean default false, exit_code int default null, job boolean default false
) returns boolean
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    writers text;
begin
    if (unused or failed or job) is not true and exit_code is null then
        if fencegate.release_idle(fence, token) then
            return true;
        end if;
    end if;
    begin
        return fencegate.release_as_owner(fence, token, end_writers, unused, failed, exit_code, job);
    exception when lock_not_available then
        get stacked diagnostics writers = pg_exception_detail;
        if not fencegate.end_own_sessions(writers) then
            raise;
        end if;
        return fencegate.release_as_owner(fence, token, end_writers, unused, failed, exit_code, job);
    end;
end;
$$;
$file$;

-- sql/leases/release_idle.sql
execute $file$
-- The fast path of fencegate.release: the token is current, and no transaction writes under it. In all other
-- cases it returns false, and the caller takes the general path.
--
-- The steps are those of fencegate.replace_token. Server run and timeline stay: they matter only while there
-- is a holder.
create or replace function fencegate.release_idle(fence text, token text) returns boolean
    language plpgsql volatile security definer
    set search_path = pg_catalog, pg_temp set lock_timeout = '5s' set enable_seqscan = off
    set plan_cache_mode = force_generic_plan
as $$
declare
    hash bytea := fencegate.token_hash(token);
    seen record;
    -- An assignment starts no executor, as `perform` would.
    is_done boolean;
begin
    -- Postgres computes the columns before it locks the row, and checks the conditions again afterwards.
    select fencegate.is_brief(t) as is_brief, fencegate.prepare_handover() into seen
      from fencegate.current_token t
     where t.name = fence collate "C"
       and case when t.holder = hash then pg_try_advisory_xact_lock(fencegate.token_lock(hash)) end
       for update;
    if not found then
        return false;
    elsif not seen.is_brief then
        perform fencegate.record_lease(t, 'released')
           from fencegate.current_token t where t.name = fence collate "C";
    end if;
    update fencegate.current_token t set holder = null, ttl = null, lock_ttl = null, expires_at = null
     where t.name = fence collate "C";
    is_done := fencegate.wake_next(fence) is null;
    return true;
end;
$$;
$file$;

-- sql/leases/renew.sql
execute $file$
-- Renews a lease: it lasts for its ttl from now, or for another one. Also if it had expired, as long as no other client has acquired the fence:
-- expiry only makes it free to take. Returns false if the lease is over: it was released, or another client has the fence. It is over as well
-- after a failover or a restore of the database, because its last writes may be lost and have to be read again.
--
-- A data folder that was put back from a copy looks like a restart. There expiry ends the leases of then: after a restart, a lease is renewed only
-- if the server started within ten minutes of its end.
--
-- For a lock of another service, renew that lock first, then call this. It extends the time for which clients
-- of other services wait, and after a restart of the database the token writes again. If the lock was lost
-- and has been acquired again, pass `regained => true`: fencegate.take then refuses a client that had it in
-- between, and comes late.
create or replace function fencegate.renew(fence text, token text, ttl interval default null, regained boolean default false) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off
as $$
declare
    hash bytea := fencegate.token_hash(token);
    run text := fencegate.server_run();
begin
    perform fencegate.require_token(fence, token);
    perform fencegate.require_ttl(coalesce(ttl, '30 s'));
    perform from fencegate.current_token t
      where t.name = fence collate "C" and t.holder = hash and t.expires_at is null and t.server_run = run
        and not regained;
    if found then
        return true;
    end if;
    -- A client that stalls before it commits the renewal is a writer like others: fencegate.end_writers disconnects it. If another client already
    -- waits for the writers, this does not queue behind it: it has to see the renewal before it ends them.
    if not pg_try_advisory_xact_lock_shared(fencegate.token_lock(hash)) then
        perform fencegate.limit_idle_time('3s');
    end if;
    -- After a crash that lost the renewal, another client could acquire the fence before the holder's deadline.
    perform fencegate.require_durable_commit();
    update fencegate.current_token t
       set ttl = case when t.ttl is not null then coalesce(renew.ttl, t.ttl) end,
           lock_ttl = case when t.lock_ttl is not null then coalesce(renew.ttl, t.lock_ttl) end,
           expires_at = case when t.expires_at is not null
                             then clock_timestamp() + coalesce(renew.ttl, t.ttl, t.lock_ttl) end,
           generation = case when regained then gen_random_uuid() else t.generation end, server_run = run
     where t.name = fence collate "C" and t.holder = hash and fencegate.is_renewable(t, run);
    return found;
end;
$$;
$file$;

-- sql/leases/renew_many.sql
execute $file$
-- Renews up to 1,000 leases in one commit, each for its own ttl, and returns their places, from 1. The
-- conditions are those of fencegate.renew.
--
-- It waits for no row, so one fence cannot hold up the others. A lease whose place is missing may therefore
-- still live: ask fencegate.renew.
create or replace function fencegate.renew_many(fences text[], tokens text[]) returns int[]
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set plan_cache_mode = force_generic_plan set enable_seqscan = off
as $$
declare
    run text := fencegate.server_run();
    renewed int[];
begin
    if (cardinality(fences) = cardinality(tokens) and cardinality(fences) <= 1000) is not true then
        raise exception 'fences and tokens are two lists of the same length, at most 1000'
            using errcode = 'invalid_parameter_value';
    end if;
    -- A client that stalls before its commit would keep the rows locked.
    perform fencegate.limit_idle_time('3s'), fencegate.require_durable_commit();
    with held as materialized (
        select l.name, w.n
          from unnest(fences, tokens) with ordinality w(fence, token, n)
         cross join lateral (
            select t.name from fencegate.current_token t
             where t.name = w.fence collate "C"
               and t.holder = fencegate.token_hash(w.token) and fencegate.is_renewable(t, run)
               for no key update skip locked) l
    ), extended as (
        update fencegate.current_token t
           set expires_at = clock_timestamp() + coalesce(t.ttl, t.lock_ttl), server_run = run
         where t.name = any (array(select h.name from held h))
    )
    select array_agg(h.n order by h.n) into renewed from held h;
    return coalesce(renewed, '{}');
end;
$$;
$file$;

-- sql/leases/replace_token.sql
execute $file$
-- Replaces the token of a fence, if its row still is what the caller has seen. When it returns true, no
-- transaction under the old token can commit any more.
--
-- Every change of hands takes these steps. fencegate.acquire_free, fencegate.release_idle and
-- fencegate.replace_tokens take them faster, for the cases in which there is no writer to wait for.
create or replace function fencegate.replace_token(seen fencegate.current_token, next fencegate.current_token) returns boolean
    language plpgsql volatile
as $$
declare
    run text := fencegate.server_run();
begin
    perform fencegate.prepare_handover();
    if seen.holder is not null and not pg_try_advisory_xact_lock(fencegate.token_lock(seen.holder))
       and not fencegate.end_writers(seen.holder, case when next.holder is not null then seen end) then
        return false;
    end if;
    -- An update by itself would not conflict with the `for key share` of fencegate.admits.
    perform from fencegate.current_token t where t.name = seen.name for update;
    update fencegate.current_token t
       set number = next.number, holder = next.holder, generation = next.generation, server_run = run,
           timeline = case when t.server_run = run then t.timeline else fencegate.timeline() end,
           ttl = next.ttl, lock_ttl = next.lock_ttl, once = next.once,
           expires_at = clock_timestamp() + coalesce(next.ttl, next.lock_ttl),
           service = next.service, label = next.label,
           granted_at = case when next.holder is null then t.granted_at else clock_timestamp() end
     where t.name = seen.name and t.number = seen.number and t.holder is not distinct from seen.holder
       and t.generation = seen.generation
       -- A lease that was renewed since is not taken from its holder.
       and (next.holder is null or t.expires_at is not distinct from seen.expires_at);
    return found;
end;
$$;
$file$;

-- sql/leases/replace_tokens.sql
execute $file$
-- Takes and releases several fences in one transaction, and returns the places of those for which it did. A place has either the token to
-- release, or the arguments of fencegate.take.
--
-- The steps are those of fencegate.replace_token, but it waits for nothing. It leaves a fence alone if a transaction writes under the old token,
-- if another client is changing the row, or if the row is not as expected: call fencegate.take or fencegate.release for such a fence.
create or replace function fencegate.replace_tokens(
    fences text[], released text[], numbers bigint[], server_runs text[], generations uuid[],
    services text[], labels text[], nonces uuid[], ttls interval[] default null
) returns int[]
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
    set plan_cache_mode = force_generic_plan set enable_hashjoin = off set enable_mergejoin = off set enable_seqscan = off
    set jit = off
as $$
declare
    run text := fencegate.server_run();
    -- The holders whose lock this transaction has; empty where there was none, null where a transaction still writes.
    ended bytea[];
    change record;
    replaced int[] := '{}';
begin
    perform fencegate.prepare_handover();
    ended := array(
        select case when t.holder is null then '' when pg_try_advisory_xact_lock(fencegate.token_lock(t.holder)) then t.holder end
          from unnest(fences) with ordinality w(fence, n)
          left join lateral (select t.holder from fencegate.current_token t
                              where t.name = w.fence offset 0) t on true
         order by w.n);
    -- In a later statement, which sees what was committed before the locks were free.
    for change in
        with expected as materialized (
            select l.ctid, l.seen, w.n, w.number, case when w.released is null then w.ttl end as ttl,
                   case when w.released is null
                        then fencegate.token_hash(fencegate.make_token(w.number, w.nonce, run)) end as holder
              from unnest(fences, released, numbers, server_runs, generations, nonces, ended, services, ttls)
                   with ordinality w(fence, released, number, server_run, generation, nonce, ended, service,
                                     ttl, n)
             cross join lateral (
                select t.ctid, t as seen from fencegate.current_token t
                 where t.name = w.fence and coalesce(t.holder, '') = w.ended
                   and case when w.released is null
                            then w.server_run = run and w.generation = t.generation
                                 and w.number > t.number and w.number <= 1::bigint << 62
                                 and (t.granted_at + t.once > clock_timestamp()) is not true
                                 and (w.ttl is null or fencegate.is_ttl(w.ttl)
                                                       and not fencegate.is_held_elsewhere(t, w.service))
                            else t.holder = fencegate.token_hash(w.released) end
                   for update of t skip locked) l
        )
        update fencegate.current_token t
           set number = coalesce(e.number, t.number), holder = e.holder, server_run = run,
               timeline = case when t.server_run = run then t.timeline else fencegate.timeline() end,
               ttl = null, lock_ttl = e.ttl, expires_at = clock_timestamp() + e.ttl,
               once = case when e.holder is null then t.once end,
               service = case when e.holder is null then t.service else left(services[e.n], 200) end,
               label = case when e.holder is null then t.label else left(labels[e.n], 250) end,
               granted_at = case when e.holder is null then t.granted_at else clock_timestamp() end
          from expected e where t.ctid = e.ctid
        returning e.n::int, e.seen, t.holder, t.service,
                  -- Most releases leave no history and have no waiter, and the two calls would cost a third.
                  e.holder is null and fencegate.is_brief(e.seen) and not exists (
                      select from fencegate.waiter w where w.fence in (t.name, fencegate.slot_queue(t.name))
                  ) as is_done
    loop
        replaced := replaced || change.n;
        continue when change.is_done;
        if change.holder is null then
            perform fencegate.record_lease(change.seen, 'released'),
                    fencegate.wake_next((change.seen).name);
        elsif ended[change.n] <> '' then
            perform fencegate.record_lease(change.seen, 'expired', successor => coalesce(change.service, ''));
        end if;
    end loop;
    return replaced;
end;
$$;
$file$;

-- sql/leases/require_durable_commit.sql
execute $file$
-- Makes the commit of this transaction wait for the disk and for synchronous standbys, though it changes nothing: its answer rests on
-- another transaction, and that one's wait may have been cut short.
create or replace function fencegate.require_durable_commit() returns void
    language plpgsql volatile
as $$
begin
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        perform set_config('synchronous_commit', 'on', true);
    end if;
    if current_setting('client_min_messages') = 'error' then
        -- The client has to learn it if the commit does not wait for a synchronous standby to the end.
        perform set_config('client_min_messages', 'warning', true);
    end if;
    perform pg_logical_emit_message(true, 'fencegate', ''::text);
end;
$$;
$file$;

-- sql/leases/require_nonce.sql
execute $file$
-- Raises an error if a request has no nonce.
create or replace function fencegate.require_nonce(nonce uuid) returns void
    language plpgsql immutable parallel safe
as $$
begin
    if nonce is null then
        raise exception 'the nonce is null'
            using errcode = 'null_value_not_allowed', hint = 'Leave it out, or pass a random UUID.';
    end if;
end;
$$;
$file$;

-- sql/leases/require_once.sql
execute $file$
-- Raises an error if a fence cannot be reserved for so long.
create or replace function fencegate.require_once(once interval) returns void
    language plpgsql immutable parallel safe
as $$
begin
    if once not between '100 ms' and '1 year' then
        raise exception 'once: a fence is reserved for 100 ms to 1 year, not %', once
            using errcode = 'invalid_parameter_value';
    end if;
end;
$$;
$file$;

-- sql/leases/require_ttl.sql
execute $file$
-- Raises an error if no lease lasts for so long.
create or replace function fencegate.require_ttl(ttl interval) returns void
    language plpgsql immutable parallel safe
as $$
begin
    if fencegate.is_ttl(ttl) is not true then
        raise exception 'ttl: a lease lasts from 100 ms to 1 day, not %', coalesce(ttl::text, 'null')
            using errcode = 'invalid_parameter_value';
    end if;
end;
$$;
$file$;

-- sql/leases/slot_queue.sql
execute $file$
-- Returns the name of the queue that all slots of one name share, given one of them: `export.slot-/` for
-- `export.slot-2`. No fence has such a name.
create or replace function fencegate.slot_queue(slot text) returns text
    language sql immutable parallel safe
    return rtrim(slot, '0123456789') || '/';
$file$;

-- sql/leases/take.sql
execute $file$
-- The work of fencegate.take. Where the owner of the schema may not end a session that still writes, it raises 55P03.
create or replace function fencegate.take_as_owner(
    fence text, number bigint, over bigint, server_run text, generation uuid,
    service text, label text, nonce uuid, once interval, ttl interval default null
) returns text
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off set jit = off
as $$
declare
    run text := fencegate.server_run();
    seen fencegate.current_token;
    next fencegate.current_token;
    token text;
begin
    perform fencegate.require_nonce(nonce);
    -- The next ones have to be higher, and fit into a bigint.
    if number > 1::bigint << 62 then
        raise exception 'the number % is above 2^62', number
            using errcode = 'invalid_parameter_value', hint = 'Pass the number of the lock: an etcd create revision, a ZooKeeper czxid.';
    end if;
    perform fencegate.require_once(once), fencegate.require_ttl(coalesce(ttl, '30 s'));
    loop
        seen := fencegate.read_fence(fence);
        next := seen;
        -- The number that this request gives, also when it is repeated because its answer was lost.
        next.number := coalesce(greatest(number, over + 1), seen.number);
        token := fencegate.make_token(next.number, nonce, run);
        next.holder := fencegate.token_hash(token);
        if seen.number = next.number and seen.holder = next.holder then
            perform fencegate.require_durable_commit();
            if ttl is not null then
                -- The caller has renewed its lock, too.
                perform fencegate.renew(fence, token, ttl);
            end if;
            return token;
        end if;
        if server_run <> run or generation <> seen.generation or over <> seen.number then
            return null;
        elsif ttl is not null and fencegate.is_held_elsewhere(seen, service) then
            return null;
        elsif over is null and number <= seen.number then
            -- The answer null would have the program try again for ever.
            if number = seen.number and seen.holder is null then
                raise exception '% is the number of the fence "%", and not that of your lock', number, fence
                    using errcode = 'ZF007', hint = 'Pass the number that fencegate.fence_state returns as over => ' || number;
            end if;
            return null;
        elsif fencegate.is_reserved(seen, nonce) then
            raise exception '% is reserved until %', fence, date_trunc('second', seen.granted_at + seen.once)
                using errcode = 'ZF007', detail = 'Its last holder acquired it with `once`.',
                      hint = 'Give your lock back, and try again then. To end it: select fencegate.force_release(...)';
        end if;
        if number is null and over is null then
            next.number := seen.number + 1;
            token := fencegate.make_token(next.number, nonce, run);
            next.holder := fencegate.token_hash(token);
        end if;
        next.ttl := null;
        next.lock_ttl := ttl;
        next.once := once;
        next.service := left(service, 200);
        -- Room for the name of a gateway's client and the number of its lock: later that client has to have the same label.
        next.label := left(label, 250);
        -- If another request has changed the row since, compare again with the same arguments: perhaps it was this one, sent twice.
        if fencegate.replace_token(seen, next) then
            perform fencegate.record_lease(seen, 'expired', successor => coalesce(next.service, ''));
            return token;
        end if;
    end loop;
end;
$$;

-- Returns a token to a client that holds a lock of another kind: etcd, ZooKeeper, Redis, ShedLock, Kubernetes. Earlier holders of
-- the fence cannot write any more.
--
-- The simple form is fencegate.take('billing'). Check that you still hold your lock after it, before the first write: the call may have
-- come late, when the lock had expired.
--
-- The exact form refuses such late calls by itself, and then returns null. Its arguments are the answer of fencegate.fence_state from
-- before the lock was acquired, or renewed:
--   number      the lock's own rising number: an etcd create revision, a ZooKeeper czxid. It has to be above the fence's.
--   over        the fence's number. It has to be the present one. For locks without a number, and for services that lost their count.
--   server_run, generation  have to be the present ones.
--
-- `once` reserves the fence, as in fencegate.acquire. While another client has reserved it, `take` raises an error: a null would have the
-- program try again at once.
--
-- With `ttl`, the ttl of the lock, the fence is one lock for clients of all services. `take` then returns
-- null while a lease of another service lives. Those clients in turn wait for this lease, until it has not
-- been extended by fencegate.renew for so long.
create or replace function fencegate.take(
    fence text, number bigint default null, over bigint default null, server_run text default null, generation uuid default null,
    service text default null, label text default null, nonce uuid default gen_random_uuid(),
    once interval default null, ttl interval default null
) returns text
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    writers text;
begin
    return fencegate.take_as_owner(fence, number, over, server_run, generation,
                                   service, label, nonce, once, ttl);
exception when lock_not_available then
    get stacked diagnostics writers = pg_exception_detail;
    if not fencegate.end_own_sessions(writers) then
        raise;
    end if;
    return fencegate.take_as_owner(fence, number, over, server_run, generation,
                                   service, label, nonce, once, ttl);
end;
$$;
$file$;

-- sql/tokens/token_lock.sql
execute $file$
-- Key of the advisory lock that belongs to one token. Writers share it until their transaction ends; fencegate.end_writers takes it
-- exclusively. It has 64 bits of a hash, so it does not meet an application's own advisory locks.
create or replace function fencegate.token_lock(holder bytea) returns bigint
    language sql immutable parallel safe
    return ('x' || encode(substr(holder, 1, 8), 'hex'))::bit(64)::bigint;
$file$;

-- sql/leases/takeover_lock.sql
execute $file$
-- Key of the advisory lock that a client shares once it has disconnected a writer of this token. A release
-- waits for it, and so reports the lease as lost: that tells the holder why its connection broke.
create or replace function fencegate.takeover_lock(holder bytea) returns bigint
    language sql immutable parallel safe
    return ~fencegate.token_lock(holder);
$file$;

-- sql/leases/wait.sql
execute $file$
-- `create or replace` refuses to rename a parameter.
do $$ begin
    if exists (select from pg_proc p where p.pronamespace = 'fencegate'::regnamespace and 'patience' = any (p.proargnames)) then
        drop procedure fencegate.wait;
    end if;
end $$;

-- Waits for a fence, for scripts that have nothing but SQL. Returns its token, or null if another client still holds it after `timeout`.
-- It holds no lock between its attempts, and no snapshot for longer than a pause, so vacuum goes on.
--
--   call fencegate.wait('billing', '5 min');
create or replace procedure fencegate.wait(
    fence text, timeout interval, ttl interval default '30 s', label text default null, inout token text default null
)
    language plpgsql
as $$
declare
    give_up timestamptz := clock_timestamp() + timeout;
    nonce uuid := gen_random_uuid();
    is_last boolean;
    pause interval;
begin
    loop
        is_last := clock_timestamp() >= give_up;
        select a.tokens[1], a.pause into token, pause from fencegate.acquire_many(array[fence], ttl, label, nonce, not is_last) a;
        commit;
        exit when token is not null or is_last;
        perform pg_sleep(extract(epoch from least(pause, give_up - clock_timestamp())));
    end loop;
end;
$$;
$file$;

-- sql/leases/wait_for_writers.sql
execute $file$
-- Keeps new transactions from writing under a token until this one ends. Raises an error if one still writes after half a second.
create or replace function fencegate.wait_for_writers(fence text, token text) returns void
    language plpgsql volatile set lock_timeout = '500ms'
as $$
begin
    perform pg_advisory_xact_lock(fencegate.token_lock(fencegate.token_hash(token)));
exception when lock_not_available then
    raise exception 'fence "%": a transaction that this token guards is still open', fence
        using errcode = 'object_in_use', hint = 'Commit it or roll it back, then release the fence.';
end;
$$;
$file$;

-- sql/leases/waiters_ahead.sql
execute $file$
-- Returns how many clients came before the one with this nonce, and still wait. With `slot`, only those count
-- whose limit includes that slot.
--
-- Each waiter leaves a dead row. A plain index scan marks its entry, so that all later scans skip it. With
-- bitmap scans alone, the queue would become slower until the next vacuum.
create or replace function fencegate.waiters_ahead(queue text, nonce uuid, slot int default null) returns int
    language plpgsql volatile set enable_bitmapscan = off
as $$
declare
    joined timestamptz;
    ahead int;
begin
    select w.since into joined from fencegate.waiter w
     where w.fence = queue collate "C" and w.nonce = waiters_ahead.nonce;
    select count(*) into ahead from fencegate.waiter w
     where w.fence = queue collate "C" and w.expires_at > clock_timestamp()
       and (joined is null or (w.since, w.nonce) < (joined, waiters_ahead.nonce))
       and (slot is null or w.slots >= slot);
    return ahead;
end;
$$;
$file$;

-- sql/leases/wake_key.sql
execute $file$
-- Returns the payload of the notification that wakes the waiter with this nonce. It is a hash, because every
-- session may listen, and the token can be made from the nonce.
create or replace function fencegate.wake_key(nonce uuid) returns text
    language sql stable parallel safe
    return left(encode(sha256(convert_to(nonce::text, 'UTF8')), 'hex'), 16);
$file$;

-- sql/leases/wake_next.sql
execute $file$
-- Notifies the first waiter of a fence at the commit, on the channel `fencegate`. That only ends its pause
-- early: a waiter that does not listen gets the fence with its next call. Without a waiter nothing is sent,
-- since transactions that notify commit one at a time.
create or replace function fencegate.wake_next(fence text) returns void
    language plpgsql volatile
as $$
declare
    queues text[] := array[fence, fencegate.slot_queue(fence)];
begin
    -- A third of the cost of the statement below, for a fence without waiters.
    perform from fencegate.waiter w where w.fence = any (queues collate "C");
    if found then
        perform pg_notify('fencegate', fencegate.wake_key(first.nonce))
           from (select w.nonce from fencegate.waiter w
                  where w.fence = any (queues collate "C") and w.expires_at > clock_timestamp()
                  order by w.since, w.nonce limit 1) first;
    end if;
end;
$$;
$file$;

-- sql/leases/writers.sql
execute $file$
-- The sessions whose transactions write under a token, given the key of its advisory lock.
create or replace function fencegate.writers(key bigint, out pid int, out transaction text) returns setof record
    language sql stable
begin atomic
    select l.pid, l.virtualtransaction from pg_locks l
     where l.locktype = 'advisory' and l.mode = 'ShareLock' and l.granted and l.objsubid = 1
       and l.pid is distinct from pg_backend_pid()
       and (l.classid::bigint << 32 | l.objid::bigint) = key
       and l.database = (select d.oid from pg_database d where d.datname = current_database());
end;
$file$;

-- sql/records/new_version.sql
execute $file$
-- Version for a record: microseconds since 1970. A writer raises it above the record's last version where that is not smaller.
create or replace function fencegate.new_version() returns bigint
    language sql volatile parallel safe
    return (extract(epoch from clock_timestamp()) * 1000000)::bigint;
$file$;

-- sql/records/write_record.sql
execute $file$
-- Writes one record without a condition, for the gateway, at a third of the cost of fencegate.write_records. Call it in a
-- transaction that does nothing else.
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
$file$;

-- sql/records/write_records.sql
execute $file$
-- Writes a batch of records, for the gateway. Call it in a transaction that does nothing else. Each write gets a separate answer, and a
-- refused one stops no other.
--
-- Arguments, by token: the fence, and the token's number and SHA-256. By write: the place of its token in those arrays, the record's key,
-- whether it puts or deletes, the value, its media type, the condition (0 none, 1 absent, 2 present, 3 this version), that version, and
-- how many earlier puts of the same record it replaces, each of which gets a version below the last one.
-- `waits`: whether to wait a moment for records that others have locked. The whole batch fails if that is not enough. If not, they are skipped.
--
-- Outcomes: busy, stale and not-renewed for a token; written, condition and again (others have locked the record, or have just made it) for
-- a write.
create or replace function fencegate.write_records(
    fences text[], numbers bigint[], holders bytea[],
    tokens int[], keys text[], puts boolean[], contents bytea[], content_types text[],
    conditions smallint[], versions bigint[], replaced int[], waits boolean
) returns table (outcome text, item int, version bigint, existed boolean, current bigint, fence text, key text)
    language plpgsql volatile
    set search_path = pg_catalog, pg_temp
    -- For records that others are inserting: nothing can skip those.
    set lock_timeout = '10ms'
    set plan_cache_mode = force_generic_plan
    set enable_hashjoin = off
    set enable_mergejoin = off
    set enable_seqscan = off
as $$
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
    if current_setting('transaction_isolation') not like 'read %' then
        raise exception 'fencegate.write_records needs a read committed transaction'
            using errcode = 'invalid_transaction_state', hint = 'begin isolation level read committed';
    end if;
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        setting := set_config('synchronous_commit', 'on', true);
    end if;
    if current_setting('client_min_messages') = 'error' then
        -- The client has to learn it if the commit does not wait for a synchronous standby to the end.
        setting := set_config('client_min_messages', 'warning', true);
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
          left join lateral (select c.holder, c.server_run from fencegate.current_token c
                              where c.name = t.fence offset 0) c on true
         order by t.n);
    if exists (select from unnest(verdicts) v where v <> 'admit') then
        return query
            select verdicts[t.n], t.n::int, null::bigint, null::boolean,
                   (select c.number from fencegate.current_token c where c.name = t.fence),
                   null::text, null::text
              from unnest(fences) with ordinality t(fence, n)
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
                            select from fencegate.record r where r.fence = fences[w.token] and r.key = w.key
                            offset 0) then null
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

        delete from fencegate.record
         where ctid = any (array(
            select (select r.ctid from fencegate.record r where r.fence = fences[w.token] and r.key = w.key)
              from unnest(tokens, keys, puts) with ordinality w(token, key, put, n)
             where verdicts[w.token] = 'admit' and writable[w.n] and not w.put));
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
$file$;

-- sql/schemas/check_concurrent_change.sql
execute $file$
-- Event trigger of protected schemas, before `drop index concurrently`, `create index concurrently` and `detach partition concurrently`. These
-- commands commit in between, so an error behind them comes too late. Postgres does not tell yet what they change: only their text does.
--
-- It runs with the search path and the rights of the client, by which the command finds its table or index, too. So all functions are
-- qualified, and there are no operators.
create or replace function fencegate.check_concurrent_change() returns event_trigger
    language plpgsql volatile
as $$
declare
    command pg_catalog.text := pg_catalog.regexp_replace(pg_catalog.current_query(), '/\*.*?\*/|--[^\n]*', ' ', 'g');
    changed pg_catalog.text := pg_catalog.substring(command, '(?ix)
        ^\s* (?: drop \s+ index \s+ concurrently \s+ (?: if \s+ exists \s+ )?
               | create \s+ (?: unique \s+ )? index \s+ concurrently \s* (?: (?: if \s+ not \s+ exists \s* )? (?: "(?:[^"]|"")+" | [^\s"]+ ) \s* )?
                 \m on \M \s* (?: only \M \s* )?
               | alter \s+ table \s+ (?: if \s+ exists \s+ )? (?: only \M \s* )? (?= .* \m detach \s+ partition \M .* \m concurrently \M ) )
        ( (?: "(?:[^"]|"")+" | [[:alpha:]_] [[:alnum:]_$]* ) (?: \s* \. \s* (?: "(?:[^"]|"")+" | [[:alpha:]_] [[:alnum:]_$]* ) )* )');
    -- As in fencegate.check_write.
    is_done pg_catalog.bool;
begin
    if pg_catalog.has_schema_privilege('fencegate', 'usage') then
        is_done := fencegate.check_concurrently_changed(pg_catalog.to_regclass(changed)) is null;
    end if;
end;
$$;
$file$;

-- sql/schemas/check_concurrently_changed.sql
execute $file$
-- Refuses a change of a table or index in a protected schema, unless this session has the current token. It writes nothing and locks nothing: the
-- command that follows has to be the first action of its transaction.
create or replace function fencegate.check_concurrently_changed(relation regclass) returns void
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp
as $$
declare
    tokens text := coalesce(current_setting('fencegate.token', true), '');
    fence text;
    refusal record;
    -- As in fencegate.check_write.
    is_done boolean;
begin
    select p.fence into fence
      from pg_class c join pg_namespace n on n.oid = c.relnamespace join fencegate.protected_schema p on p.name = n.nspname
     where c.oid = relation;
    if fence is null then
        return;
    end if;
    select r.reason, r.current, token into refusal
      from unnest(string_to_array(tokens, ' ')) token, fencegate.refusal(fence, fencegate.token_hash(token)) r
     where fencegate.is_token(token) order by r.reason is not null, r.reason limit 1;
    if refusal is null then
        is_done := fencegate.refuse('missing', fence, null, null, relation::text) is null;
    elsif refusal.reason is not null then
        is_done := fencegate.refuse(refusal.reason, fence, refusal.token, refusal.current, relation::text) is null;
    end if;
end;
$$;
$file$;

-- sql/schemas/check_schema_change.sql
execute $file$
-- Event trigger of protected schemas. It runs after the command, when Postgres tells which objects it changed; an error rolls it back.
create or replace function fencegate.check_schema_change() returns event_trigger
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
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
$file$;

-- sql/schemas/protect_schema.sql
execute $file$
-- Protects the definitions in a schema: no table, index, function or type in it is created, changed or dropped without the current token of the
-- fence. So a schema migration that was paused past its lease does not go on beside its successor. The rows of its tables are not protected:
-- see fencegate.protect.
--
-- It uses event triggers, which only a superuser can create, or the administrator of some managed databases.
create or replace function fencegate.protect_schema(target regnamespace, fence text) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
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
    if not exists (select from pg_event_trigger t where t.evtname = 'fencegate_ddl_command_start') then
        create event trigger fencegate_ddl_command_start on ddl_command_start when tag in ('DROP INDEX', 'CREATE INDEX', 'ALTER TABLE')
            execute function fencegate.check_concurrent_change();
        alter event trigger fencegate_ddl_command_start enable always;
    end if;
    insert into fencegate.protected_schema (name, fence, schema) values (target::name, fence, target)
    on conflict (name) do update set fence = excluded.fence, schema = excluded.schema;
end;
$$;
$file$;

-- sql/schemas/unprotect_schema.sql
execute $file$
-- Removes the protection of the definitions in a schema.
create or replace function fencegate.unprotect_schema(target regnamespace) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
begin
    delete from fencegate.protected_schema p where p.name = target::name;
    if not exists (select from fencegate.protected_schema) then
        drop event trigger if exists fencegate_ddl_command_start;
        drop event trigger if exists fencegate_ddl_command_end;
        drop event trigger if exists fencegate_sql_drop;
    end if;
end;
$$;
$file$;

-- sql/tables/check_row.sql
execute $file$
-- Trigger of a protected table, for rows. It runs after the row is written, when no other trigger can change
-- it any more, and for the first row of each fence only: see fencegate.is_first_row. Arguments as in
-- fencegate.check_statement.
create or replace function fencegate.check_row() returns trigger
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
declare
    is_report boolean := tg_argv[2] = 'report';
    before text;
    after text;
    -- As in fencegate.check_write.
    is_done boolean;
begin
    if tg_argv[0] = 'fence' then
        is_done := fencegate.check_write(tg_argv[1], tg_relid, is_report) is null;
        return new;
    end if;
    if not fencegate.is_fence_column(tg_relid, tg_argv[1]) then
        is_done := fencegate.refuse_fence_column(tg_relid, tg_argv[1], is_report) is null;
        return new;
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
        if after is distinct from before and fencegate.is_fence_name(before) then
            is_done := fencegate.check_write(before, tg_relid, is_report) is null;
        end if;
        is_done := fencegate.check_write(after, tg_relid, is_report) is null;
    end if;
    return new;
end;
$$;
$file$;

-- sql/tables/check_rows.sql
execute $file$
-- Trigger of a protected table whose column names the fence of each row. It runs after a statement, and checks
-- the rows in its transition tables. Postgres leaves some rows of a merge out of those, so this is only a
-- second line, where the row triggers cannot see everything. Arguments as in fencegate.check_statement.
create or replace function fencegate.check_rows() returns trigger
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
    set plan_cache_mode = force_generic_plan
as $$
declare
    is_report boolean := tg_argv[2] = 'report';
    row_count int;
    query text;
    fences text[];
    fence text;
    is_pair boolean := true;
    -- As in fencegate.check_write.
    is_done boolean;
begin
    -- The row triggers may be gone with their column, or be those of an earlier version. A table that
    -- inherits from this one may have none yet.
    perform from pg_trigger t join pg_class c on c.oid = t.tgrelid
      where t.tgrelid = tg_relid and t.tgname like 'fencegate\_row\_%'
        and (c.relkind = 'p' or not c.relhassubclass) limit 1;
    if found then
        return null;
    end if;
    if tg_op = 'INSERT' then
        perform from new_rows limit 2;
    else
        perform from old_rows limit 2;
    end if;
    get diagnostics row_count = row_count;
    if row_count = 0 then
        return null;
    elsif not fencegate.is_fence_column(tg_relid, tg_argv[1]) then
        is_done := fencegate.refuse_fence_column(tg_relid, tg_argv[1], is_report) is null;
        return null;
    end if;
    -- The fences of all rows, before and after the statement. An update may put a row that has no fence under one. Only this column is read, as in
    -- fencegate.check_row.
    -- A row that moves to another partition has no new version if a trigger keeps it from there. Only an update has both tables.
    if tg_op = 'UPDATE' then
        perform from new_rows limit 1;
        is_pair := found;
    end if;
    if row_count = 1 and is_pair then
        query := case tg_op when 'INSERT' then 'select array[%1$I::text] from new_rows'
                            when 'DELETE' then 'select array[%1$I::text] from old_rows'
                            else 'select array[n.%1$I::text, o.%1$I::text] from new_rows n, old_rows o' end;
    else
        -- In a collation of the column, two names may count as one.
        query := 'select array_agg(f.fence) filter (where f.remains or fencegate.is_fence_name(f.fence))
                    from (select f.fence collate "C", bool_or(f.remains) from ('
                 || case tg_op when 'INSERT' then 'select %1$I::text, true from new_rows'
                               when 'DELETE' then 'select %1$I::text, true from old_rows'
                               else 'select %1$I::text, true from new_rows union all select %1$I::text, false from old_rows' end
                 || ') f (fence, remains) group by 1 order by 1) f (fence, remains)';
    end if;
    execute format(query, tg_argv[1]) into fences;
    if fences[2] is distinct from fences[1] and row_count = 1 and is_pair and tg_op = 'UPDATE' and not fencegate.is_fence_name(fences[2]) then
        fences := fences[1:1];
    end if;
    foreach fence in array coalesce(fences, array[null]) loop
        is_done := fencegate.check_write(fence, tg_relid, is_report) is null;
    end loop;
    return null;
end;
$$;
$file$;

-- sql/tables/check_statement.sql
execute $file$
-- Trigger of a protected table, for whole statements. Arguments: `fence` or `fence_column`, its value, the mode.
create or replace function fencegate.check_statement() returns trigger
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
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
$file$;

-- sql/tables/own_triggers.sql
execute $file$
-- Returns fencegate's triggers on a table, without those that it inherits as a partition.
create or replace function fencegate.own_triggers(relation regclass) returns setof pg_catalog.pg_trigger
    language sql stable
begin atomic
    select * from pg_trigger t
     where t.tgrelid = relation and t.tgparentid = 0
       and t.tgfoid in ('fencegate.check_row()'::regprocedure, 'fencegate.check_rows()'::regprocedure,
                        'fencegate.check_statement()'::regprocedure);
end;
$file$;

-- sql/tables/outdated_protections.sql
execute $file$
-- Lists the tables that have the triggers of an earlier version, with the arguments that these were created
-- with. It reads the triggers, because fencegate.protected_table does not know detached partitions.
create or replace function fencegate.outdated_protections()
    returns table (relation regclass, fence text, fence_column name, mode text, operations text[])
    language sql stable set search_path = pg_catalog, pg_temp
begin atomic
    select s.tgrelid::regclass, case a.arguments[1] when 'fence' then a.arguments[2] end,
           case a.arguments[1] when 'fence_column' then a.arguments[2]::name end, a.arguments[3],
           -- The bits of pg_trigger.tgtype. fencegate_partition had one more.
           array(select e.name from (values ('insert', 4), ('update', 16), ('delete', 8)) e (name, bit)
                  where exists (select from fencegate.own_triggers(s.tgrelid) t
                                 where t.tgtype & e.bit > 0 and t.tgname <> 'fencegate_partition'))
      from pg_trigger s
     cross join lateral (
          -- A zero byte ends each argument.
          select array_agg(convert_from(decode(m.hex[1], 'hex'), current_setting('server_encoding')) order by m.n)
            from regexp_matches(encode(s.tgargs, 'hex'), '((?:[1-9a-f].|0[1-9a-f])*)00', 'g')
                 with ordinality m (hex, n)) a (arguments)
     where s.tgname = 'fencegate_statement' and s.tgfoid = 'fencegate.check_statement()'::regprocedure
       and not exists (select from fencegate.own_triggers(s.tgrelid) t where t.tgname like 'fencegate\_row\_%')
       -- With the table that it is a partition of.
       and not exists (select from pg_partition_ancestors(s.tgrelid) p join pg_trigger t on t.tgrelid = p.relid
                        where p.relid <> s.tgrelid and t.tgname = 'fencegate_statement');
end;
$file$;

-- sql/tables/renew_protections.sql
execute $file$
-- Replaces the triggers of earlier versions on the tables that this role owns, and warns of the others.
-- `migrate` calls it. Not in a transaction block, unless `timeout` is zero:
--
--   call fencegate.renew_protections();
--
-- It tries again until the timeout while other transactions use a table. Each lock is awaited for less than
-- deadlock_timeout, so that Postgres ends no job's transaction, and writers queue for a moment only.
create or replace procedure fencegate.renew_protections(timeout interval default '10 s')
    language plpgsql
as $$
declare
    give_up timestamptz := clock_timestamp() + timeout;
    present text := current_setting('lock_timeout');
    old record;
    problem text;
    is_busy boolean;
begin
    for old in
        select o.*, o.relation::text as name, c.relowner::regrole as owner
          from fencegate.outdated_protections() o join pg_catalog.pg_class c on c.oid = o.relation
    loop
        loop
            problem := null;
            is_busy := false;
            begin
                perform set_config('lock_timeout', case when timeout > '0' then '400ms' else '1ms' end, true);
                perform fencegate.create_triggers(old.relation, old.fence, old.fence_column, old.mode, old.operations);
                perform set_config('lock_timeout', present, true);
            exception
                when lock_not_available or deadlock_detected then
                    is_busy := true;
                    problem := 'other transactions use it';
                when sqlstate 'ZF003' then
                    problem := 'its schema is protected, so this needs the token of the schema''s fence';
                when insufficient_privilege or undefined_column then
                    problem := sqlerrm;
            end;
            exit when timeout <= '0';
            commit;
            exit when not is_busy or clock_timestamp() > give_up;
            perform pg_sleep(0.1);
        end loop;
        if problem is not null then
            raise warning '% keeps the triggers of an earlier version, which stale writes can get past: %. '
                          'As %, run: call fencegate.renew_protections()', old.name, problem, old.owner;
        end if;
    end loop;
end;
$$;
$file$;

-- sql/tables/wanted_triggers.sql
execute $file$
-- Returns the triggers that protect a table and its present partitions, given the arguments of
-- fencegate.protect. `definition` is the statement that creates one.
--
--   fencegate_row_*         see every written row, whichever table the statement names. A partition inherits
--                           those of the tables above it, which have their level as a suffix. It has its own,
--                           too, because Postgres drops the inherited ones when it detaches the partition.
--   fencegate_move          sees the new fence of a row that moves to another partition, if inserts are free.
--   fencegate_insert, ...   are a second line for a fence column: see fencegate.check_rows.
--   fencegate_statement     sees truncate. With one fence, it refuses a statement before any work is done.
create or replace function fencegate.wanted_triggers(
    target regclass, fence text, fence_column name, mode text, operations text[]
) returns table (relation regclass, name name, definition text)
    language plpgsql stable set search_path = pg_catalog, pg_temp
as $$
declare
    arguments text := case when fence is null then format('%L, %L, %L', 'fence_column', fence_column, mode)
                           else format('%L, %L, %L', 'fence', fence, mode) end;
    template constant text := 'create or replace trigger %I %s on %s %s execute function fencegate.%s(%s)';
    -- Mixes a row's fence into its key for fencegate.is_first_row. In the column's own collation, two names
    -- may count as one.
    hash constant text := 'hashtextextended(coalesce(%s.%I::text, '''') collate "C", %s)';
    is_generated boolean := exists (
        select from pg_partition_tree(target) p join pg_attribute a on a.attrelid = p.relid
         where a.attname = fence_column and a.attgenerated <> '');
    -- They take no rows of foreign tables, and can lack the generated value of a partition's row.
    has_transition_tables boolean := fence is null and not is_generated and not exists (
        select from pg_partition_tree(target) p join pg_class c on c.oid = p.relid where c.relkind = 'f');
    part record;
    event text;
    events text[];
    key text;
    condition text;
begin
    for part in
        select c.oid, c.relkind, coalesce(p.level, 0) as level
          from pg_class c left join pg_partition_tree(target) p on p.relid = c.oid
         where c.oid = any (target || array(select t.relid from pg_partition_tree(target) t))
    loop
        relation := part.oid;

        -- Once the table is a partition, an update that moves a row out of it is a delete.
        events := operations || case when 'update' = any (operations) then array['delete'] end;
        for event in select distinct e from unnest(events) e loop
            name := 'fencegate_row_' || event;
            name := name || case when part.relkind = 'p' then '_' || part.level else '' end;
            key := 'fencegate.statement_seed()';
            if fence is null and event <> 'delete' then
                key := format(hash, 'new', fence_column, key);
            end if;
            if fence is null and event <> 'insert' then
                key := format(hash, 'old', fence_column, key);
            end if;
            condition := concat(
                case when event <> all (operations)
                     then format('pg_partition_root(%L) is not null and ', relation) end,
                case when part.level > 0
                     then format('not fencegate.inherits_trigger(%L, %L) and ', relation, name) end,
                format('fencegate.is_first_row(%s)', key));
            definition := format(template, name, 'after ' || event, relation,
                                 format('for each row when (%s)', condition), 'check_row', arguments);
            return next;
        end loop;

        -- Before a row is written, it has no generated value yet.
        if part.relkind = 'p' and part.level = 0 and fence is null and not is_generated
           and 'update' = any (operations) and 'insert' <> all (operations) then
            name := 'fencegate_move';
            condition := format('old.%1$I::text collate "C" is distinct from new.%1$I::text', fence_column);
            definition := format(template, name, 'before update', relation,
                                 format('for each row when (%s)', condition), 'check_row', arguments);
            return next;
        end if;

        for event in select distinct e from unnest(operations) e where has_transition_tables loop
            name := 'fencegate_' || event;
            definition := format(
                template, name, 'after ' || event, relation,
                concat('referencing', case when event <> 'insert' then ' old table as old_rows' end,
                       case when event <> 'delete' then ' new table as new_rows' end),
                'check_rows', arguments);
            return next;
        end loop;

        events := case when fence is not null then operations end;
        -- Before PostgreSQL 16, foreign tables have no triggers for truncate.
        if part.relkind <> 'f' or current_setting('server_version_num')::int >= 160000 then
            events := events || array['truncate'];
        end if;
        if events is not null then
            name := 'fencegate_statement';
            definition := format(template, name, 'before ' || array_to_string(events, ' or '), relation, '',
                                 'check_statement', arguments);
            return next;
        end if;
    end loop;
end;
$$;
$file$;

-- sql/tables/broken_protections.sql
execute $file$
-- Lists protected tables that are not protected any more: a trigger was dropped, disabled or replaced, or is
-- from an earlier version, or another table has their name. A table that was dropped or renamed is not listed
-- until another one has its name.
--
-- A trigger that was replaced is no longer enabled always, and only the table's owner can change that.
create or replace function fencegate.broken_protections() returns table (protected_table text, problem text)
    language sql stable security definer set search_path = pg_catalog, pg_temp
begin atomic
    with outdated as (select o.relation from fencegate.outdated_protections() o)
    select o.relation::text,
           'its triggers are from an earlier version; as its owner, run: call fencegate.renew_protections()'
      from outdated o
    union all
    select format('%I.%I', p.schema_name, p.table_name),
           case when c.oid <> p.relation then 'another table has its name now'
                else 'a trigger was dropped, disabled or replaced' end
      from fencegate.protected_table p
      join pg_namespace n on n.nspname = p.schema_name
      join pg_class c on c.relnamespace = n.oid and c.relname = p.table_name
     cross join lateral (
          -- As in pg_trigger.tgargs and tgtype.
          select convert_to(case when p.fence is null then 'fence_column' else 'fence' end, 'UTF8') || '\x00'
                     || convert_to(coalesce(p.fence, p.fence_column), current_setting('server_encoding'))
                     || '\x00' || convert_to(p.mode, 'UTF8') || '\x00',
                 4 * ('insert' = any (p.operations))::int + 8 * ('delete' = any (p.operations))::int
                     + 16 * ('update' = any (p.operations))::int
      ) as expected (arguments, events)
     where c.oid not in (select o.relation from outdated o)
       and (exists (
                select from fencegate.wanted_triggers(c.oid, p.fence, p.fence_column, p.mode, p.operations) w
                 where w.relation = c.oid and not exists (
                     select from fencegate.own_triggers(c.oid) t
                      where t.tgname = w.name and t.tgargs = expected.arguments
                        and (t.tgname <> 'fencegate_statement'
                             or t.tgtype = 2 + 32 + case when p.fence is null then 0 else expected.events end)))
            or exists (
                select from (select c.oid union select part.relid from pg_partition_tree(c.oid) part) part (id)
                  join pg_trigger t on t.tgrelid = part.id
                 where t.tgname like 'fencegate\_%' and t.tgenabled <> 'A'));
end;
$file$;

-- sql/tables/check_write.sql
execute $file$
-- Checks, for a write to a protected table, that this transaction has the current token of the fence: from fencegate.enter, or from the
-- connection's own setting, PGOPTIONS='-c fencegate.token=...'. It trusts neither, and asks fencegate.admits again for each statement, which
-- is cheap: a savepoint that is rolled back gives the token's lock up.
create or replace function fencegate.check_write(fence text, relation oid, is_report boolean) returns void
    language plpgsql volatile
as $$
declare
    tokens text := current_setting('fencegate.token', true);
    presented text;
    reason text := 'no-fence';
    current bigint;
    -- `perform` would add its SQL to the context of the error.
    is_done boolean;
begin
    -- Nearly all writes have one token, and it is current.
    if not is_report and fencegate.admits(fence, fencegate.token_hash(split_part(tokens, ' ', 1))) then
        return;
    end if;
    if fencegate.is_fence_name(fence) then
        presented := fencegate.token_for(fence, tokens);
        if not is_report and fencegate.admits(fence, fencegate.token_hash(presented)) then
            return;
        end if;
        if presented is null then
            presented := (select t from string_to_table(tokens, ' ') t where fencegate.is_token(t) limit 1);
        end if;
        reason := 'missing';
    end if;
    if presented is not null then
        select r.reason, r.current into reason, current
          from fencegate.refusal(fence, fencegate.token_hash(presented)) r;
        -- Report mode takes no locks: neither this writer nor the next holder has to wait.
        if is_report and reason is null then
            return;
        end if;
        -- Null if the lease was renewed meanwhile.
        reason := coalesce(reason, 'not-renewed');
    end if;
    if reason = 'not-renewed' and not is_report and fencegate.wait_for_renewal(fence, fencegate.token_hash(presented))
       and fencegate.admits(fence, fencegate.token_hash(presented)) then
        return;
    end if;
    if is_report then
        -- A statement counts once, however many partitions it writes.
        perform fencegate.report_refusal(reason, fence, split_part(presented, '-', 1)::bigint, current,
                                         coalesce(pg_partition_root(relation), relation)::text);
    else
        -- Of several stale tokens, fencegate.refuse chooses the one to name.
        is_done := fencegate.refuse(reason, fence, case reason when 'stale' then tokens else presented end,
                                    current, relation::regclass::text) is null;
    end if;
end;
$$;
$file$;

-- sql/tables/create_triggers.sql
execute $file$
-- Gives a table and its partitions the triggers of fencegate.wanted_triggers, and drops its other ones.
create or replace function fencegate.create_triggers(
    target regclass, fence text, fence_column name, mode text, operations text[]
) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    trigger record;
begin
    for trigger in
        select t.tgrelid::regclass as relation, t.tgname as name
          from (select target union select p.relid from pg_partition_tree(target) p) part (relation)
         cross join fencegate.own_triggers(part.relation) t
        except
        select w.relation, w.name from fencegate.wanted_triggers(target, fence, fence_column, mode, operations) w
    loop
        execute format('drop trigger %I on %s', trigger.name, trigger.relation);
    end loop;
    for trigger in select * from fencegate.wanted_triggers(target, fence, fence_column, mode, operations) loop
        execute trigger.definition;
        -- Also for logical replication, and whatever session_replication_role says.
        execute format('alter table %s enable always trigger %I', trigger.relation, trigger.name);
    end loop;
end;
$$;
$file$;

-- sql/tables/has_new_partition.sql
execute $file$
-- Only for the triggers of earlier versions, until fencegate.renew_protections has replaced them.
-- Returns whether a partition was added since the last fencegate.protect, so that statements on it have no triggers of their own. It is declared
-- immutable for the same reason as fencegate.has_parent. An old snapshot hides no partition: pg_partition_tree returns the present ones.
create or replace function fencegate.has_new_partition(relation regclass) returns boolean
    language plpgsql immutable
as $$
begin
    return exists (
        select from pg_catalog.pg_partition_tree(relation) p
         where p.isleaf and not exists (
            select from pg_catalog.pg_trigger t where t.tgrelid operator(pg_catalog.=) p.relid and t.tgname operator(pg_catalog.=) 'fencegate_statement'));
end;
$$;
$file$;

-- sql/tables/has_parent.sql
execute $file$
-- Only for the triggers of earlier versions, until fencegate.renew_protections has replaced them.
-- Returns whether a table is a partition, or inherits from another table. It is declared immutable, although it is not, so that Postgres evaluates
-- it once for each statement in the condition of the trigger fencegate_partition, and not for each row.
-- Its names are qualified, because `set search_path` would take longer than all the rest.
create or replace function fencegate.has_parent(relation regclass) returns boolean
    language plpgsql immutable
as $$
begin
    return exists (select from pg_catalog.pg_inherits i where i.inhrelid operator(pg_catalog.=) relation);
end;
$$;
$file$;

-- sql/tables/inherits_trigger.sql
execute $file$
-- Returns whether a partition has inherited a trigger that does the work of its own one with this name. It is
-- declared immutable for the same reason as fencegate.statement_seed.
create or replace function fencegate.inherits_trigger(relation regclass, name name) returns boolean
    language plpgsql immutable set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan
as $$
begin
    return exists (
        select from pg_trigger own join pg_trigger t using (tgrelid, tgfoid, tgtype, tgargs)
         where own.tgrelid = relation and own.tgname = name and t.tgparentid <> 0 and t.tgenabled = 'A'
           -- An old snapshot still shows the triggers that went when the partition was detached.
           and pg_describe_object(t.tableoid, t.oid, 0) is not null);
end;
$$;
$file$;

-- sql/tables/is_fence_column.sql
execute $file$
-- Returns whether a column of a table can name the fence of each row. Triggers do not see virtual generated columns.
create or replace function fencegate.is_fence_column(relation oid, name name) returns boolean
    language plpgsql stable
as $$
begin
    return exists (
        select from pg_attribute a
         where a.attrelid = relation and a.attname = name and a.attnum > 0 and not a.attisdropped and a.attgenerated <> 'v'
           and a.atttypid in ('text'::regtype, 'varchar'::regtype, 'uuid'::regtype, 'int2'::regtype, 'int4'::regtype, 'int8'::regtype));
end;
$$;
$file$;

-- sql/tables/is_first_row.sql
execute $file$
-- The condition of the row triggers: returns whether this is the first row with this key. The key is a hash
-- of the row's fence and of fencegate.statement_seed. So fencegate.check_row runs once for each fence that
-- a statement writes, and the other rows cost a hash and a lookup.
--
-- The keys are kept in 64 settings of the transaction. A session can change those, but gains nothing: it
-- cannot foresee a key, and a key that is missing only repeats the check. For that reason old keys may drop
-- out. It is a single expression, so that Postgres inlines it.
create or replace function fencegate.is_first_row(key bigint) returns boolean
    language sql volatile
    return case
        when strpos(current_setting('fencegate.rows_' || (key & 63)::text, true), key::text collate "C") > 0
        then false
        else set_config('fencegate.rows_' || (key & 63)::text,
                        left(concat(key, ' ', current_setting('fencegate.rows_' || (key & 63)::text, true)), 2000),
                        true) is not null
    end;
$file$;

-- sql/tables/protect.sql
execute $file$
-- Protects a table: nothing writes to it without the current token of its fence. The fence is one for the whole table, or the one that a
-- column names in each row. Call it again to change any of this, or to reach tables that inherit from the table since. For its owner.
--
--   mode => 'report'           lets every write pass, and stores those that it would have refused: fencegate.rejection
--   operations => 'update, delete'   leaves inserts free: any client may add a job, and only its current worker may finish it
--
-- It locks the table against writers for a moment: set lock_timeout first on a busy one.
create or replace function fencegate.protect(
    target regclass, fence text default null, fence_column name default null, mode text default 'enforce',
    operations text default 'insert, update, delete'
) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    relation pg_class;
    guarded text[] := regexp_split_to_array(lower(btrim(operations)), '\s*,\s*');
    child regclass;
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
            using errcode = 'undefined_column', hint = 'The column must be text, varchar, uuid or an integer, and not virtual.';
    elsif fence is not null then
        perform fencegate.require_fence_name(fence);
    end if;

    perform fencegate.create_triggers(target, fence, fence_column, mode, guarded);
    if relation.relkind = 'p' then
        -- A partition may have been protected before it became one.
        perform fencegate.remember_protection(p.relid, null, null, null, null)
           from pg_partition_tree(target) p where p.level > 0;
    else
        for child in select i.inhrelid from pg_inherits i where i.inhparent = target loop
            perform fencegate.protect(child, fence, fence_column, mode, operations);
        end loop;
    end if;
    perform fencegate.remember_protection(target, fence, fence_column, mode, guarded);

    if fencegate.missing_grant() is not null and not exists (select from pg_inherits i where i.inhrelid = target) then
        raise warning 'a writer of % that stalls keeps jobs of other roles waiting', target
            using hint = 'If jobs use several roles, have an administrator run: ' || fencegate.missing_grant();
    end if;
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
$file$;

-- sql/tables/refuse_fence_column.sql
execute $file$
-- Refuses or reports a write to a table whose column cannot name the fence of each row any more.
create or replace function fencegate.refuse_fence_column(relation oid, name name, is_report boolean) returns void
    language plpgsql volatile
as $$
begin
    if is_report then
        perform fencegate.check_write(null, relation, true);
    else
        raise exception 'write to % refused: its column "%", which named the fence of each row, is gone or has another type', relation::regclass, name
            using errcode = 'ZF003', hint = 'Its owner has to call fencegate.protect again.';
    end if;
end;
$$;
$file$;

-- sql/tables/remember_protection.sql
execute $file$
-- Stores the arguments of fencegate.protect, or deletes them where `mode` is null. Table owners call it through protect and unprotect, and
-- only for their own tables.
create or replace function fencegate.remember_protection(
    target regclass, fence text, fence_column name, mode text, operations text[]
) returns void
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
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
$file$;

-- sql/tables/report_refusal.sql
execute $file$
-- Stores a refusal of a protected table in report mode, which lets the write pass. Each statement of the client counts. Refusals within a second that have
-- everything in common share a row, unless another transaction is just writing it: it waits for no lock.
create or replace function fencegate.report_refusal(reason text, fence text, presented bigint, current bigint, relation text) returns void
    language plpgsql volatile
as $$
declare
    -- A value that is not the name of a fence can be long.
    shown text := left(coalesce(fence, ''), 200);
    -- The program, too: many share a role.
    program text := session_user || coalesce(' (' || nullif(concat_ws(', ', nullif(current_setting('application_name'), ''), host(inet_client_addr())), '') || ')', '');
    key text := E'\n' || hashtextextended(concat_ws(E'\t', reason, shown, presented, relation) collate "C", 7412) || ' ';
    -- For each key, the last statement that was counted, and its row.
    reported text := coalesce(current_setting('fencegate.reported', true), '');
    entry text := case when strpos(reported, key) > 0 then split_part(substr(reported, strpos(reported, key) + 1), E'\n', 1) end;
    statement text := extract(epoch from statement_timestamp());
    place tid := split_part(entry, ' ', 3);
    new_id bigint;
begin
    if split_part(entry, ' ', 2) = statement or entry is null and length(reported) > 10000 or current_setting('transaction_read_only')::boolean then
        return;
    end if;
    if reason = 'stale' and (select o.name is not null from fencegate.other_fence(current_setting('fencegate.token')) o) then
        reason := 'other-fence';
    end if;
    -- Above read committed, the reports of other transactions could make this one fail.
    if place is null and current_setting('transaction_isolation') = 'read committed' then
        select r.ctid into place from fencegate.rejection r
         where r.fence = shown and r.id > (select max(newest.id) - 100 from fencegate.rejection newest) and r.at > clock_timestamp() - interval '1 second'
           and r.source = 'report' and r.reason = report_refusal.reason and r.relation = report_refusal.relation and r.client = program
           and r.presented is not distinct from report_refusal.presented
         limit 1 for update skip locked;
    end if;
    update fencegate.rejection r set count = r.count + 1 where r.ctid = place returning r.ctid into place;
    if not found then
        insert into fencegate.rejection as r (fence, reason, presented, current, late, source, client, relation)
        select shown, reason, presented, current,
               (select clock_timestamp() - t.granted_at from fencegate.current_token t
             where reason = 'stale' and t.name = shown and t.number = current),
               'report', program, relation
        returning r.id, r.ctid into new_id, place;
        if new_id % 256 = 0 then
            perform fencegate.prune_rejections();
        end if;
    end if;
    perform set_config('fencegate.reported', replace(reported, coalesce(E'\n' || entry || E'\n', ''), '') || key || statement || ' ' || place || E'\n', true);
end;
$$;
$file$;

-- sql/tables/statement_seed.sql
execute $file$
-- Returns a random number for fencegate.is_first_row. It is declared immutable, although it is not, so that
-- Postgres evaluates it once for each statement in the condition of a trigger, and not for each row.
-- Its names are qualified, because `set search_path` would take longer than all the rest.
create or replace function fencegate.statement_seed() returns bigint
    language plpgsql immutable
as $$
begin
    return pg_catalog.uuid_hash_extended(pg_catalog.gen_random_uuid(), 0);
end;
$$;
$file$;

-- sql/tables/unprotect.sql
execute $file$
-- Removes the protection of a table, of its partitions and of tables that inherit from it. For the table's owner.
create or replace function fencegate.unprotect(target regclass) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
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
          from tree left join fencegate.own_triggers(tree.id) t on true
    loop
        if part.tgname is not null then
            execute format('drop trigger %I on %s', part.tgname, part.name);
        end if;
        perform fencegate.remember_protection(part.name, null, null, null, null);
    end loop;
end;
$$;
$file$;

-- sql/tables/wait_for_renewal.sql
execute $file$
-- Waits until the holder has renewed its lease after a restart of the server, for up to 3 seconds, and returns whether it has. `fencegate run`
-- renews within about a second, and the programs that it runs know nothing of it.
create or replace function fencegate.wait_for_renewal(fence text, hash bytea) returns boolean
    language plpgsql volatile
as $$
declare
    give_up timestamptz := clock_timestamp() + interval '3 s';
    reason text;
begin
    loop
        reason := (select r.reason from fencegate.refusal(fence, hash) r);
        -- Above read committed, the snapshot would never show the renewal.
        exit when reason is distinct from 'not-renewed' or clock_timestamp() > give_up
               or current_setting('transaction_isolation') <> 'read committed';
        perform pg_sleep(0.02);
    end loop;
    return reason is null;
end;
$$;
$file$;

-- sql/tokens/add_token.sql
execute $file$
-- Adds a token to the setting fencegate.token of this transaction, where triggers of protected tables find it. Spaces separate the tokens.
-- It is a single expression, so that Postgres inlines it.
create or replace function fencegate.add_token(token text) returns text
    language sql volatile
    return set_config('fencegate.token', case
        when strpos(' ' || current_setting('fencegate.token', true) || ' ', ' ' || token collate "C" || ' ') > 0
        then current_setting('fencegate.token')
        else rtrim(token || ' ' || coalesce(current_setting('fencegate.token', true), '')) end, true);
$file$;

-- sql/tokens/admits.sql
execute $file$
-- Returns whether the token with this SHA-256 may write under the fence. If so, that stays true until the transaction ends: a client that
-- replaces the token waits for this transaction, or disconnects it.
--
-- The order matters. First the token's advisory lock, shared. Then, in a later statement with a new snapshot, the row: it shows the
-- changes that were committed while this transaction waited for the lock. Above read committed the snapshot may be older than the lock. There the
-- row lock fails with 40001 if the token was replaced since; renewals do not conflict with it. Transactions that only read cannot lock the row.
create or replace function fencegate.admits(fence text, hash bytea) returns boolean
    -- A plan from the time when the table had one page would read all rows, until the next analyze.
    language plpgsql volatile set enable_seqscan = off
as $$
begin
    -- Few expressions, because each transaction prepares them anew. The lock is null only if `hash` is.
    if pg_advisory_xact_lock_shared(fencegate.token_lock(hash)) is not null and current_setting('transaction_isolation') not like 'read %'
       and current_setting('transaction_read_only') = 'off' then
        perform from fencegate.current_token t where t.name = fence collate "C" for key share;
    end if;
    perform case when current_setting('synchronous_commit') not in ('on', 'remote_apply') then set_config('synchronous_commit', 'on', true) end
       from fencegate.current_token t
      where t.name = fence collate "C" and t.holder = hash and t.server_run = fencegate.server_run();
    return found;
end;
$$;
$file$;

-- sql/tokens/enter.sql
execute $file$
-- Lets this transaction write under the fence. Returns true, or raises an error: until the commit no newer holder can write, or even
-- acquire the fence. Pass the token as a bind parameter, because a literal ends up in logs. Of several tokens, separated by spaces, it takes
-- the fence's own.
--
--   begin; select fencegate.enter('billing', $1); update invoice set paid = true where id = 7; commit;
--   update invoice set paid = true where id = 7 and fencegate.enter('billing', $1);
create or replace function fencegate.enter(fence text, token text) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
declare
    refusal record;
begin
    if transaction_timestamp() = statement_timestamp() and fencegate.is_lone_enter(current_query()) then
        raise exception 'fence "%": enter outside a transaction block guards nothing', fence
            using errcode = 'ZF005',
                  hint = 'Send begin first or switch autocommit off. Or, if the table is not protected, use one statement: update ... where ... and fencegate.enter(...)';
    end if;
    if fencegate.admits(fence, fencegate.token_hash(token)) then
        return fencegate.add_token(token) is not null;
    end if;
    perform fencegate.require_fence_name(fence);
    if fencegate.is_token_list(token) then
        if fencegate.token_for(fence, token) is not null then
            return fencegate.enter(fence, fencegate.token_for(fence, token));
        end if;
    else
        perform fencegate.require_token(fence, token);
    end if;
    refusal := fencegate.refusal(fence, fencegate.token_hash(token));
    -- Null if the lease was renewed meanwhile.
    return fencegate.refuse(coalesce(refusal.reason, 'not-renewed'), fence, token collate "C", refusal.current, null) is null;
end;
$$;
$file$;

-- sql/tokens/enter_session.sql
execute $file$
-- Lets this session write under the fence until fencegate.leave_session, for a statement that spans
-- transactions: a procedure that commits, `create index concurrently`. Returns true, or raises an error as
-- fencegate.enter does. Until then, the next holder disconnects the session even if it is idle.
--
-- Call both outside a transaction block. Behind a pooler in transaction mode they guard nothing, and the next
-- client of the connection would write with the token.
create or replace function fencegate.enter_session(fence text, token text) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
declare
    -- With the whole text, even if the connection has it already: leave_session takes one copy away.
    tokens text := rtrim(token || ' ' || coalesce(current_setting('fencegate.token', true), ''));
begin
    perform fencegate.enter(fence, token);
    -- The session shares the lock of each token, so leave_session need not know which one was the fence's.
    perform pg_advisory_lock_shared(fencegate.token_lock(fencegate.token_hash(t)))
       from string_to_table(token, ' ') t;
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
begin
    if place > 0 then
        tokens := rtrim(overlay(tokens placing '' from place for length(token) + 1));
        perform set_config('fencegate.token', tokens, false);
    end if;
    return (select bool_and(pg_advisory_unlock_shared(fencegate.token_lock(fencegate.token_hash(t))))
              from string_to_table(token, ' ') t);
end;
$$;
$file$;

-- sql/tokens/is_fence_name.sql
execute $file$
-- Returns whether a text can be the name of a fence: 1 to 200 bytes without slashes and control characters, and not `.` or `..`.
-- `src/name.rs` has the same rule.
create or replace function fencegate.is_fence_name(name text) returns boolean
    language sql immutable parallel safe
    return name is not null and octet_length(name) between 1 and 200
        and name not in ('.', '..') and name collate "C" !~ '[/\x01-\x1f\x7f]' and name !~ '[\u0080-\u009f]';
$file$;

-- sql/tokens/is_guarded.sql
execute $file$
-- Returns whether this transaction writes under the fence: it has called fencegate.enter, and no newer holder can write until it ends. False
-- after an `enter` with autocommit, whose transaction is over.
create or replace function fencegate.is_guarded(fence text) returns boolean
    language sql volatile security definer set search_path = pg_catalog, pg_temp
    return exists (
        select from fencegate.current_token t
          join pg_locks l on (l.classid::bigint << 32 | l.objid::bigint) = fencegate.token_lock(t.holder)
         where t.name = fence collate "C" and l.locktype = 'advisory' and l.objsubid = 1 and l.mode = 'ShareLock' and l.granted
           and l.pid = pg_backend_pid() and l.database = (select d.oid from pg_database d where d.datname = current_database())
    );
$file$;

-- sql/tokens/is_lone_enter.sql
execute $file$
-- Returns whether a message of the client consists of a call of fencegate.enter and nothing else but comments. Outside a transaction block its
-- transaction ends at once, so it guards nothing.
create or replace function fencegate.is_lone_enter(message text) returns boolean
    language sql immutable parallel safe
    return case
            -- Texts and names in quotes stay, because they can contain the signs of a comment.
            when strpos(message collate "C", '--') > 0 or strpos(message collate "C", '/*') > 0 then
                regexp_replace(message collate "C", '(''[^'']*''|"[^"]*")|/\*([^*]|\*+[^*/])*\*+/|--[^\n]*', '\1 ', 'g')
            else message end
        collate "C" ~* '^\s*select\s+(\*\s+from\s+)?("?fencegate"?\.)?"?enter"?\s*\(([^;()]|\([^;()]*\))*\)\s*;?\s*$';
$file$;

-- sql/tokens/is_token.sql
execute $file$
-- Returns whether a text has the form of a token: a number from 1 to 2^63 - 1 without leading zeros, a hyphen, 32 lower-case hexadecimal
-- digits. `src/token.rs` has the same rule. It uses no regular expression: one with counted repetitions takes 100 microseconds.
create or replace function fencegate.is_token(token text) returns boolean
    language sql immutable parallel safe
    return coalesce(
        length(token) >= 34 and length(token) <= 52 and substr(token, length(token) - 32, 1) = '-'
        and translate(right(token, 32), '0123456789abcdef', '') = ''
        and translate(left(token, length(token) - 33), '0123456789', '') = '' and left(token, 1) <> '0'
        and (length(token) < 52 or left(token, 19) collate "C" <= '9223372036854775807'), false);
$file$;

-- sql/tokens/is_token_list.sql
execute $file$
-- Returns whether a text consists of several tokens, separated by spaces: those of a lease of several fences.
create or replace function fencegate.is_token_list(tokens text) returns boolean
    language sql immutable parallel safe
    return strpos(tokens collate "C", ' ') > 0
       and (select bool_and(fencegate.is_token(token)) from string_to_table(tokens collate "C", ' ') token);
$file$;

-- sql/tokens/other_fence.sql
execute $file$
-- Of the tokens of a refused write, separated by spaces, returns the number of the one to name, and the fence that it belongs to, if all of them
-- belong to other fences. To tell that takes a search, which is left out where there are thousands of fences.
create or replace function fencegate.other_fence(tokens text, out number text, out name text)
    language plpgsql stable
as $$
begin
    number := split_part(tokens, '-', 1);
    if pg_relation_size('fencegate.current_token') < 1000000 then
        select split_part(token, '-', 1), t.name into number, name
          from unnest(string_to_array(tokens, ' ')) token
          left join fencegate.current_token t on t.holder = fencegate.token_hash(token)
         where fencegate.is_token(token)
         order by t.name is not null limit 1;
    end if;
end;
$$;
$file$;

-- sql/tokens/refusal.sql
execute $file$
-- Says why the token with this SHA-256 may not write under a fence, and the number of the current token, or of the last one. The reason is null
-- if the token may write.
--   stale        another token is current, or none: the lease was released, or it expired and another client acquired the fence
--   not-renewed  the token is current, but the database server was restarted and the lease has not been renewed since
create or replace function fencegate.refusal(fence text, hash bytea, out reason text, out current bigint)
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp
as $$
begin
    select t.number, case when t.holder is distinct from hash then 'stale' when t.server_run <> fencegate.server_run() then 'not-renewed' end
      into current, reason from fencegate.current_token t where t.name = fence collate "C";
    if not found then
        reason := 'stale';
    end if;
end;
$$;
$file$;

-- sql/tokens/refuse.sql
execute $file$
-- Raises the refusal of a write. One SQLSTATE for each reason:
--   ZF001 stale, ZF002 not-renewed, ZF003 missing or no-fence, ZF004 malformed token or name, ZF005 not in a transaction, ZF006 truncate.
create or replace function fencegate.refuse(reason text, fence text, tokens text, current bigint, relation text) returns void
    language plpgsql volatile
as $$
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
        -- The program may have the token of another fence.
        select o.number, o.name into number, other from fencegate.other_fence(tokens) o;
        if other is not null then
            cause := format('fence "%s": token %s belongs to another fence, "%s"', fence, number, other);
            advice := 'Acquire this fence, too. A transaction can enter several fences, and `fencegate run` can be nested.';
        elsif number = current::text and exists (select from fencegate.current_token t where t.name = fence collate "C" and t.holder is not null) then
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
        advice := 'Roll back, renew the lease, and try again. If it cannot be renewed, acquire the fence again.';
    when 'missing' then
        code := 'ZF003';
        cause := format('fence "%s": this transaction has no token', fence)
            || case when current_setting('fencegate.token', true) <> '' then ', because its setting fencegate.token is not one' else '' end;
        advice := format('Start the program with `fencegate run %s -- ...`. Poolers, and connection options of the program, may drop the token. '
                         'So do sudo, runuser -l and env -i: call `fencegate run` inside them. '
                         'Or call fencegate.enter(fence, token) in an earlier statement of the transaction, outside any savepoint.',
                         case when fence ~ '^[\w.:@%+-]+$' then fence else '''' || replace(fence, '''', '''\''''') || '''' end);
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
$file$;

-- sql/tokens/require_fence_name.sql
execute $file$
-- Raises ZF004 unless the text can be the name of a fence.
create or replace function fencegate.require_fence_name(name text) returns void
    language plpgsql immutable parallel safe
as $$
begin
    if not fencegate.is_fence_name(name) then
        raise exception 'not the name of a fence: %', coalesce('"' || left(name, 200) || '"', 'null')
            using errcode = 'ZF004', hint = 'A name has 1 to 200 bytes, no slash and no control character, and is not . or ..';
    end if;
end;
$$;
$file$;

-- sql/tokens/require_token.sql
execute $file$
-- Raises ZF004 unless the text has the form of a token. The text itself is a secret, so the error does not show it.
create or replace function fencegate.require_token(fence text, token text) returns void
    language plpgsql immutable parallel safe
as $$
begin
    if not fencegate.is_token(token) then
        raise exception 'fence "%": this is not a token', fence
            using errcode = 'ZF004', detail = case
                when token is null then 'It is null.'
                when token = '' then 'It is empty.'
                when token ~ '[[:space:]"'']' then 'It has a space, a line end or a quote in it.'
                when token ~ '^[0-9]+$' then 'It is a number without the secret part.'
                else format('It has %s characters.', length(token)) end,
            hint = 'A token looks like 1042-9f86d081884c7d659a2feaa0c55ad015. fencegate.acquire returns one.';
    end if;
end;
$$;
$file$;

-- sql/tokens/token_for.sql
execute $file$
-- Of several tokens, separated by spaces, returns the one that a fence's row names, or null. It only finds
-- the token: fencegate.admits decides whether it may write.
create or replace function fencegate.token_for(fence text, tokens text) returns text
    language plpgsql volatile set enable_seqscan = off
as $$
declare
    holder bytea := (select t.holder from fencegate.current_token t where t.name = fence collate "C");
    -- The newest tokens come first.
    candidates text := substr(tokens, 1, 500);
    token text;
begin
    if holder is null or tokens is null then
        return null;
    end if;
    for attempt in 1..3 loop
        foreach token in array string_to_array(coalesce(candidates, ''), ' ') loop
            if fencegate.token_hash(token) = holder then
                return token;
            end if;
        end loop;
        exit when octet_length(tokens) <= 500;
        -- Thousands of tokens are sorted into settings of the transaction, by the first byte of their hash.
        -- Otherwise a statement would hash all of them again for each of its fences.
        if attempt = 2 then
            perform set_config('fencegate.tokens_' || get_byte(fencegate.token_hash(t), 0), string_agg(t, ' '), true)
               from string_to_table(tokens, ' ') t group by get_byte(fencegate.token_hash(t), 0);
        end if;
        candidates := current_setting('fencegate.tokens_' || get_byte(holder, 0), true);
    end loop;
    return null;
end;
$$;
$file$;

-- sql/tokens/try_enter.sql
execute $file$
-- Like fencegate.enter, but returns false if the token may not write: for programs that then ask fencegate.refusal for the reason.
create or replace function fencegate.try_enter(fence text, token text) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
begin
    if fencegate.admits(fence, fencegate.token_hash(token)) then
        return fencegate.add_token(token) is not null;
    elsif fencegate.is_token_list(token) then
        return fencegate.try_enter(fence, fencegate.token_for(fence, token));
    end if;
    return false;
end;
$$;
$file$;

-- sql/install/uninstall.sql
execute $file$
-- Removes fencegate from this database, also while jobs run: first the protections, then the schema with everything in it. It reports the leases
-- that end. For a superuser, or the owner of the schema and of the protected tables. Not in a transaction block:
--
--   call fencegate.uninstall();
--
-- Each table is unprotected in a transaction of its own. To hold several tables at once would deadlock with the jobs. Each lock is awaited for
-- less than deadlock_timeout, so that Postgres ends no job's transaction, and a table's writers queue for a moment only.
create or replace procedure fencegate.uninstall(delete_records boolean default false)
    language plpgsql
as $$
declare
    tables regclass[] := array(
        select distinct coalesce(pg_partition_root(t.tgrelid), t.tgrelid)::regclass from pg_trigger t
         where t.tgfoid in ('fencegate.check_row()'::regprocedure, 'fencegate.check_statement()'::regprocedure));
    -- Null: the schema itself, at the end.
    target regclass;
    foreign_object text;
    records bigint;
    lease record;
    give_up timestamptz;
    is_done boolean;
begin
    select o.name into foreign_object
      from (select 'the schema fencegate' as name, n.nspowner as owner from pg_namespace n where n.nspname = 'fencegate'
            union all select 'the table ' || c.oid::regclass, c.relowner from pg_class c where c.oid = any (tables)
            union all select 'the event trigger ' || t.evtname, t.evtowner from pg_event_trigger t
                       where t.evtfoid = 'fencegate.check_schema_change()'::regprocedure) o
     where not pg_has_role(o.owner, 'usage') limit 1;
    if found then
        raise exception '% belongs to another role: nothing was removed', foreign_object
            using errcode = 'insufficient_privilege', hint = 'Call it as a superuser, or as a member of the owners.';
    end if;
    -- Dropping the schema would take them along.
    select string_agg(distinct pg_describe_object(d.classid, d.objid, d.objsubid), ', ') into foreign_object
      from pg_depend d
     where d.deptype = 'n' and d.refobjid >= 16384
       and (pg_identify_object(d.refclassid, d.refobjid, 0)).schema = 'fencegate'
       and (pg_identify_object_as_address(d.classid, d.objid, 0)).object_names[1] is distinct from 'fencegate'
       and (pg_identify_object(d.classid, d.objid, 0)).schema is distinct from 'fencegate'
       and (d.classid, d.objid) not in (
           select t.tableoid, t.oid from pg_trigger t join pg_proc p on p.oid = t.tgfoid
            where p.pronamespace = 'fencegate'::regnamespace
           union all
           select t.tableoid, t.oid from pg_event_trigger t);
    if foreign_object is not null then
        raise exception 'nothing was removed, because objects of yours use fencegate: %',
            replace(foreign_object, 'rule _RETURN on ', '')
            using errcode = 'dependent_objects_still_exist', hint = 'Drop or change them, then uninstall again.';
    end if;
    select count(*) into records from fencegate.record;
    if records > 0 and delete_records is not true then
        raise exception 'gateways have stored % records here: nothing was removed', records
            using errcode = 'dependent_objects_still_exist',
                  hint = 'Save the table fencegate.record if you need them. Then: call fencegate.uninstall(delete_records => true)';
    end if;
    for lease in select f.name, f.service, f.label, f.expires_at from fencegate.fences f where f.held order by f.name loop
        raise warning 'fence "%" is still held%, and its holder loses the lease', lease.name,
            coalesce(' by ' || lease.label, ' by a lock in ' || nullif(lease.service, 'postgres'), '');
    end loop;

    -- They would refuse to drop the triggers of their tables.
    perform fencegate.unprotect_schema(n.oid) from fencegate.protected_schema p join pg_namespace n on n.nspname = p.name;

    foreach target in array tables || null::regclass loop
        give_up := clock_timestamp() + interval '30 s';
        loop
            begin
                perform set_config('lock_timeout', '400ms', true);
                if target is not null then
                    perform fencegate.unprotect(target);
                else
                    -- Each of fencegate's transactions begins with this table.
                    lock table fencegate.current_token in access exclusive mode;
                    set local client_min_messages = warning;
                    drop schema fencegate cascade;
                end if;
                is_done := true;
            exception when lock_not_available or deadlock_detected then
                if clock_timestamp() > give_up then
                    raise exception 'a transaction has used % for half a minute', coalesce('the table ' || target, 'fencegate')
                        using errcode = 'object_in_use', hint = 'Call it again after its end.';
                end if;
                is_done := false;
            end;
            commit;
            exit when is_done;
            perform pg_sleep(0.1);
        end loop;
    end loop;
end;
$$;
$file$;

-- sql/install/revoke.sql
execute $file$
-- Rights. `grant usage on schema fencegate to app` is all that a program needs: it may then use what the
-- files grants.sql name. Everything else is for the role that migrates, and for gateways, which connect as
-- that role or as a member of it.
revoke execute on all routines in schema fencegate from public;
$file$;

-- sql/history/grants.sql
execute $file$
-- The functions of this folder that programs may call.
grant execute on function
    fencegate.record_rejections(text, text[], text[], text[], bigint[], bigint[], bigint[], bigint[])
to public;
grant select on fencegate.history, fencegate.rejections, fencegate.troubled_fences to public;
$file$;

-- sql/install/grants.sql
execute $file$
-- The functions of this folder that programs may call.
grant execute on function fencegate.revision() to public;
$file$;

-- sql/leases/grants.sql
execute $file$
-- The functions of this folder that programs may call.
grant execute on routine
    fencegate.acquire, fencegate.acquire_many, fencegate.acquire_slot, fencegate.wait, fencegate.wake_key,
    fencegate.take, fencegate.fence_state, fencegate.replace_tokens,
    fencegate.renew, fencegate.renew_many, fencegate.release, fencegate.missing_grant
to public;
grant select on fencegate.fences to public;

-- These and the view call the following with the program's own rights.
grant execute on function
    fencegate.acquire_free, fencegate.acquire_as_owner, fencegate.acquire_many_as_owner,
    fencegate.acquire_slot_as_owner, fencegate.take_as_owner, fencegate.release_idle,
    fencegate.release_as_owner, fencegate.end_own_sessions, fencegate.writers,
    fencegate.clock, fencegate.is_held, fencegate.lease_end, fencegate.count_waiters
to public;

-- Functions of an earlier release that a migration has renamed: a user's view or function may call them.
do $$
declare
    kept regprocedure;
begin
    for kept in
        select p.oid from pg_proc p
         where p.pronamespace = 'fencegate'::regnamespace
           and p.proname in ('take_v1', 'acquire_many_v1', 'release_v1')
    loop
        execute format('grant execute on function %s to public', kept);
    end loop;
end;
$$;
$file$;

-- sql/schemas/grants.sql
execute $file$
-- The functions of this folder that programs may call.
grant execute on function
    fencegate.check_schema_change(),
    fencegate.check_concurrent_change(),
    fencegate.check_concurrently_changed(regclass)
to public;
$file$;

-- sql/tables/grants.sql
execute $file$
-- The functions of this folder that programs may call.
grant execute on function
    fencegate.protect(regclass, text, name, text, text),
    fencegate.unprotect(regclass),
    fencegate.remember_protection(regclass, text, name, text, text[]),
    fencegate.broken_protections(),
    fencegate.is_fence_column(oid, name),
    fencegate.wanted_triggers(regclass, text, name, text, text[]),
    fencegate.own_triggers(regclass),
    fencegate.create_triggers(regclass, text, name, text, text[]),
    fencegate.outdated_protections(),
    fencegate.inherits_trigger(regclass, name),
    fencegate.statement_seed(),
    fencegate.is_first_row(bigint),
    fencegate.has_parent(regclass),
    fencegate.has_new_partition(regclass),
    fencegate.check_row(),
    fencegate.check_rows(),
    fencegate.check_statement()
to public;
grant execute on procedure fencegate.renew_protections(interval) to public;
$file$;

-- sql/tokens/grants.sql
execute $file$
-- The functions of this folder that programs may call.
grant execute on function
    fencegate.enter(text, text),
    fencegate.enter_session(text, text),
    fencegate.leave_session(text, text),
    fencegate.is_guarded(text),
    fencegate.try_enter(text, text),
    fencegate.refusal(text, bytea),
    fencegate.require_fence_name(text),
    fencegate.is_fence_name(text),
    fencegate.server_run(),
    fencegate.timeline()
to public;
$file$;

-- sql/install/follow_tables.sql
execute $file$
-- Updates the names of protected tables in fencegate.protected_table after a rename, and deletes the rows of dropped tables. If another table has
-- the old name now, the row stays as it is, and fencegate.broken_protections lists the table.
update fencegate.protected_table p set schema_name = n.nspname, table_name = c.relname
  from pg_class c join pg_namespace n on n.oid = c.relnamespace
 where c.oid = p.relation and to_regclass(format('%I.%I', p.schema_name, p.table_name)) is null
   -- After a restore another table may have its number.
   and exists (select from pg_trigger t where t.tgrelid = c.oid and t.tgname = 'fencegate_statement')
   and not exists (select from fencegate.protected_table o where (o.schema_name, o.table_name) = (n.nspname, c.relname));

delete from fencegate.protected_table p where to_regclass(format('%I.%I', p.schema_name, p.table_name)) is null;
$file$;
    call fencegate.renew_protections(timeout => '0');

-- sql/install/warn_of_missing_grant.sql
execute $file$
-- Tells the role that migrates which right it lacks to end stalled writers.
do $$
begin
    if fencegate.missing_grant() is not null then
        raise warning '% may not disconnect a stalled job of another role, so the next holder has to wait',
            (select n.nspowner::regrole from pg_namespace n where n.nspname = 'fencegate')
            using hint = 'If jobs use several roles, have an administrator run: ' || fencegate.missing_grant();
    end if;
end;
$$;
$file$;

    -- The caller's transaction may go on.
    perform set_config('search_path', path, true), set_config('client_min_messages', messages, true);
end;
$fencegate$;
