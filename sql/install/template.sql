-- Installs fencegate, or upgrades it from any earlier release. It is safe to run twice at once, and on a
-- live database. It is one statement, so it happens as a whole or not at all:
--
--   psql -v ON_ERROR_STOP=1 -f sql/schema.sql DATABASE
--
-- tools/generate-schema makes sql/schema.sql from sql/install/template.sql and the files that it names.
do $fencegate$
declare
    -- Rises with every change of this script.
    revision constant int := @revision;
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
            @migrations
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

    create or replace function fencegate.revision() returns int language sql stable as $$select @revision$$;

    @functions
    @file install/uninstall.sql
    @file install/revoke.sql
    @grants
    @file install/follow_tables.sql
    call fencegate.renew_protections(timeout => '0');
    @file install/warn_of_missing_grant.sql

    -- The caller's transaction may go on.
    perform set_config('search_path', path, true), set_config('client_min_messages', messages, true);
end;
$fencegate$;
