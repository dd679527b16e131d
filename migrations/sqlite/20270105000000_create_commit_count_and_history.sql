-- One row: the number of fencegate's commits, which reveals a restore. Releases up to 0.1.14 counted in
-- user_version. The count goes on from there, because the file beside the database remembers that value.
create table fencegate_commit_count (
    commits integer not null
) strict;

insert into fencegate_commit_count select user_version from pragma_user_version;

-- Releases up to 0.1.14 created the other tables without a migration, so a file may have any of them.

-- No client can acquire a reserved fence, even if the fence is free.
create table if not exists reservation (
    fence text primary key,
    -- Milliseconds since 1970.
    until integer not null
) strict, without rowid;

-- Leases that have ended. Times are milliseconds since 1970.
create table if not exists history (
    id            integer primary key,
    fence         text not null,
    number        integer not null,
    service       text not null,
    label         text not null,
    granted_at    integer not null,
    ended_at      integer not null,
    outcome       text not null,
    exit_code     integer,
    job           integer not null,
    taken_over_at integer,
    -- Set if a lease of another lock service was replaced before it expired, because its release may still
    -- arrive. A scheduled run never has it.
    holder        blob
) strict;

create index if not exists history_fence on history (fence, outcome, number);
create index if not exists history_job on history (job, id);
create index if not exists history_trouble on history (ended_at) where outcome <> 'released';
create index if not exists current_token_held on current_token (name) where holder is not null;

-- The scheduled times of entries in history. All scheduled times are microseconds since 1970.
create table if not exists history_time (
    id            integer primary key references history on delete cascade,
    scheduled_for integer not null
) strict;

-- Who has released a lease by force, and why.
create table if not exists history_force (
    id           integer primary key references history on delete cascade,
    forced_by    text not null,
    force_reason text
) strict;

-- The record that a refused write was meant for.
create table if not exists rejection_key (
    id  integer primary key references rejection on delete cascade,
    key text not null
) strict;

-- The scheduled run of each job that began last.
create table if not exists schedule (
    fence     text primary key,
    -- Number of its lease.
    number    integer not null,
    begun_for integer not null,
    -- Only this migration reads it.
    done_for  integer
) strict, without rowid;

-- A record for each scheduled time that is done or was reopened.
create table if not exists scheduled_run (
    fence         text not null,
    scheduled_for integer not null,
    is_done       integer not null,
    -- It is unknown whether the times before this one have succeeded.
    is_first      integer not null,
    holder        blob,
    primary key (fence, scheduled_for)
) strict, without rowid;

create index if not exists scheduled_run_holder on scheduled_run (holder);
create index if not exists scheduled_run_first on scheduled_run (fence, scheduled_for) where is_first;

-- When each success was stored.
create table if not exists success_time (
    fence         text not null,
    scheduled_for integer not null,
    -- Milliseconds since 1970.
    stored_at     integer not null,
    primary key (fence, scheduled_for),
    foreign key (fence, scheduled_for) references scheduled_run on delete cascade
) strict, without rowid;

-- The latest run of each job, and the verdict on it, as in Postgres.
create table if not exists latest_run (
    fence        text primary key,
    holder       blob not null,
    exactly_once integer not null,
    reason       text,
    run_count    integer not null default 1
) strict, without rowid;

-- Release 0.1.3 stored only the latest success of a job, which may have had earlier ones.
insert into scheduled_run (fence, scheduled_for, is_done, is_first)
select fence, done_for, true, true from schedule where done_for is not null
on conflict do update set is_done = true where not is_done;
