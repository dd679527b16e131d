-- A proxy sends one request for a job's lease to several gateways in turn, with the same nonce.
create table if not exists fencegate.job_delivery (
    -- The hash of the nonce and the fence.
    request     bytea primary key,
    -- The attempts that may have delivered the lease. Once it is empty, no attempt may deliver it.
    attempts    uuid[] not null,
    recorded_at timestamptz not null default now()
);

create index if not exists job_delivery_age on fencegate.job_delivery (recorded_at);

comment on table fencegate.job_delivery is 'Whether a client behind a proxy may have got the lease of a job.';
