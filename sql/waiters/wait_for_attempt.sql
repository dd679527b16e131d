-- Waits until an earlier request with this nonce has committed or failed. Otherwise a retry would time out on
-- the row that its own first attempt has locked, and report that another client holds the fence.
create or replace function fencegate.wait_for_attempt(nonce uuid) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
as $$
begin
    perform pg_advisory_xact_lock(hashtextextended(nonce::text, 7411));
end;
$$;
