-- `pg_restore --clean` drops only what its backup has. With a backup from before an upgrade, the newer
-- objects stay, and a migration that creates one of them fails. The tables that they depend on stay, too.
-- Such a table gets the backup's rows beside its own, and so loses its primary key.
--
-- `fencegate doctor` runs this file too, with any role. A mix that has neither sign can be migrated.
do $$
declare
    migration oid := (select c.oid from pg_class c
                       where c.relnamespace = to_regnamespace('fencegate') and c.relname = 'migration');
    -- For a dump without data, and for a role that may not read the rows.
    migrated bigint := substring(obj_description(migration, 'pg_class') from '[0-9]{14}');
    sign text;
begin
    if has_table_privilege(migration, 'select')
       and has_schema_privilege(to_regnamespace('fencegate'), 'usage') then
        select coalesce(max(m.version), migrated) into migrated from fencegate.migration m;
    end if;
    select min(found.sign) into sign from (
        select case when t.version > migrated then format('the table %s is newer than the rest', t.name)
                    when t.needs_key and not exists (select from pg_index i
                                                      where i.indrelid = c.oid and i.indisunique
                                                        and i.indkey[0] = 1)
                    then format('the table %s has lost its primary key', t.name) end
          -- A table of each release, and those whose key the functions need.
          -- The column tells each table from one of the user's with the same name.
          from (values ('current_token', 'holder', null, true),
                       ('record', 'fence', null, true),
                       ('protected_table', 'fence', null, true),
                       ('waiter', 'nonce', 20261226000050, true),
                       ('ended_lease', 'fence', 20261227000001, false),
                       ('schedule', 'begun_for', 20261229000000, true),
                       ('scheduled_run', 'fence', 20261230000000, true),
                       ('fenced_session', 'server_start', 20261231000100, false),
                       ('latest_run', 'exactly_once', 20261231000200, true)
               ) t (name, own_column, version, needs_key)
          join pg_class c on c.relnamespace = to_regnamespace('fencegate') and c.relname = t.name
          join pg_attribute a on a.attrelid = c.oid and a.attname = t.own_column
        union all
        select format('the function %s is newer than the rest', f.name)
          from (values ('protect_v1', 20270101000000), ('protect_v2', 20270102000000)) f (name, version)
          join pg_proc p on p.pronamespace = to_regnamespace('fencegate') and p.proname = f.name
         where f.version > migrated
    ) found (sign);
    if sign is not null then
        raise exception 'the schema fencegate is a mix of two versions, which `pg_restore --clean` of an '
                        'older backup leaves: %. Restore the backup into an empty database, and migrate '
                        'that. If you cannot, see docs/operations/database.md#restore', sign;
    end if;
end;
$$;
