-- It has no unique index, so that no insert waits for another transaction.
create table if not exists fencegate.token_arrival (
    fence   text collate "C" not null,
    -- Null if a write has carried a token of this fence. Otherwise the token that `run` has passed on.
    awaited bigint
);

create index if not exists token_arrival_fence on fencegate.token_arrival (fence);

-- Otherwise a publication of all tables would make its deletes fail.
alter table fencegate.token_arrival replica identity full;

comment on table fencegate.token_arrival is 'Whether the tokens of `fencegate run` reach protected tables.';
