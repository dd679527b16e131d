create table if not exists fencegate.optional_schema (
    name name primary key
);

comment on table fencegate.optional_schema is 'The schemas of `fencegate protect --all-tables`.';

-- By name, so that a row also applies to a table that is created or replaced later.
create table if not exists fencegate.exempt_table (
    schema_name name not null,
    table_name  name not null,
    primary key (schema_name, table_name)
);

comment on table fencegate.exempt_table is 'The tables that are left unprotected on purpose.';
