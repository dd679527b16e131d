-- Lists the fences whose commands under `fencegate run` have never written to a protected table with their
-- token. A later lease that fencegate.watch_job has not seen, as with --explicit-token, takes a fence off the
-- list.
create or replace function fencegate.jobs_without_token() returns table (name text)
    language sql stable security definer set search_path = pg_catalog, pg_temp
as $$
    select distinct a.fence from fencegate.token_arrival a
      join fencegate.current_token t on t.name = a.fence and t.number = a.awaited
     where not fencegate.has_arrived(a.fence);
$$;
