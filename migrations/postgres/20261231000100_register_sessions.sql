-- One row for each call of fencegate.enter_session. Unlogged, because no session survives a crash.
create unlogged table fencegate.fenced_session (
    -- The key of the token's advisory lock.
    key           bigint not null,
    pid           int not null,
    -- The other columns tell the session from a later one with the same process id.
    role          oid not null,
    server_start  timestamptz not null,
    -- Null if `set role` has hidden it from the session itself.
    backend_start timestamptz
);

create index fenced_session_key on fencegate.fenced_session (key, pid);

comment on table fencegate.fenced_session is 'Sessions that the next holder of their fence has to terminate.';
