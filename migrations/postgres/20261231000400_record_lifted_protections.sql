-- A row both lifts the protection of a table and records that. Owners insert it through the view
-- fencegate.lift_request, so they cannot set the columns that have a default.
create table fencegate.lifted_protection (
    -- These two identify the transaction. After a restore, its ID alone can come again.
    at          timestamptz not null default now(),
    transaction xid8 not null default pg_current_xact_id(),
    relation    oid not null,
    table_name  text not null,
    role        name not null default current_user,
    login       name not null default session_user,
    reason      text check (length(reason) <= 1000),
    primary key (at, transaction, relation)
);

comment on table fencegate.lifted_protection is 'The calls of fencegate.lift_protection.';
