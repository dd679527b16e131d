-- A job queue in Postgres. Every client may add jobs. Only the worker that holds a job may change it, so a
-- worker that stalled cannot finish the job that another one has meanwhile.
--
--     psql -v ON_ERROR_STOP=1 -f queue.sql
--     psql -c "insert into example_job (payload) values ('hello')"
--     DATABASE_URL=postgres://... ./worker.py
create table example_job (
    id          bigint generated always as identity primary key,
    payload     text not null,
    result      text,
    finished_at timestamptz
);
create index example_job_unfinished on example_job (id) where finished_at is null;

-- Each job has its own fence, which is named by the job's id.
select fencegate.protect('example_job', fence_column => 'id', operations => 'update, delete');

-- Claims the oldest job that no other worker holds. Returns no row if there is none. If the job is not
-- finished when `ttl` has passed, another worker may claim it.
create function claim_example_job(ttl interval default '5 min')
    returns table (id bigint, payload text, token text)
    language sql volatile
as $$
    select *
      from (select unfinished.*, fencegate.acquire(unfinished.id::text, ttl) as token
              from (select job.id, job.payload from example_job job
                     where finished_at is null order by job.id for update skip locked) unfinished) claimed
     where claimed.token is not null
     limit 1;
$$;
