-- A table of its own, because altering fencegate.schedule could deadlock with jobs, which lock that table both
-- before and after current_token.
create table fencegate.latest_run (
    fence        text collate "C" primary key,
    -- SHA-256 of the run's token.
    holder       bytea not null,
    exactly_once boolean not null,
    -- The reason for its verdict, once fencegate.end_run has given one.
    reason       text,
    -- How many runs of the job have begun.
    run_count    bigint not null default 1
);

comment on table fencegate.latest_run is 'The run of each job that began last.';

-- The runs that are under way.
insert into fencegate.latest_run (fence, holder, exactly_once)
select t.name, t.holder, false from fencegate.current_token t where t.holder is not null and t.once = '0';

-- This waits for no job: the table's writers lock current_token first, which the upgrade has locked.
create index scheduled_run_holder on fencegate.scheduled_run (holder);

-- It gets a result. Only fencegate calls it, and only after it has locked current_token.
drop function if exists fencegate.store_success;

-- They get the argument `exactly_once`. The migration retire_lease_functions says why they are renamed.
do $$
begin
    if to_regprocedure('fencegate.begin_run(text, text, timestamptz, boolean)') is null then
        return;
    end if;
    alter function fencegate.acquire_once_for rename to acquire_once_for_v2;
    alter function fencegate.begin_run rename to begin_run_v2;
    -- The old body refers to the function by its old name.
    create or replace function fencegate.begin_run_v2(
        fence text, token text, scheduled_for timestamptz, backfill boolean default false
    ) returns boolean
        language plpgsql volatile
    as 'begin return fencegate.begin_run(fence, token, scheduled_for, backfill); end';
end;
$$;
