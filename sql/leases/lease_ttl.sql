-- Returns the ttl of a lease that Postgres has granted, or null. A renewal asks this, and not the view
-- fencegate.fences, which an upgrade has to lock.
create or replace function fencegate.lease_ttl(fence text) returns interval
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off
as $$
begin
    return (select t.ttl from fencegate.current_token t where t.name = fence collate "C");
end;
$$;
