-- Frees every fence, and forgets every job's successes, so that each scheduled time is due again. Only for a
-- test database, and for the schema's owner. Protections, records and the history stay.
create or replace function fencegate.reset_for_tests() returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
begin
    -- First, so that no job of the last test can still store a success.
    perform fencegate.force_release(t.name) from fencegate.current_token t
      where t.holder is not null or fencegate.reserved_until(t) > fencegate.clock();
    delete from fencegate.scheduled_run;
    delete from fencegate.schedule;
    delete from fencegate.latest_run;
end;
$$;
