-- The sequence table_refusal has room for one refusal, so fencegate.copy_table_refusal copies it here.
create table if not exists fencegate.copied_refusal (
    -- See fencegate.table_name_hash.
    table_hash  bigint primary key,
    -- In whole seconds. Within a second, `copied_at` gives the order.
    at          timestamptz not null,
    reason      text not null,
    copied_at   timestamptz not null default clock_timestamp(),
    -- The fences whose jobs under `fencegate run` were running with a lost lease at that time.
    lost_fences text[] not null default '{}'
);

comment on table fencegate.copied_refusal is 'The latest write that each protected table has refused.';
