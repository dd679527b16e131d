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
