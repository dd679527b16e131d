-- Raises the error of a request for a lease that has reached a standby.
--
-- A primary can be a standby for a moment, as under Patroni, so clients have to retry. They all do after this
-- code, which Postgres itself sends while it starts.
create or replace function fencegate.refuse_standby() returns void
    language plpgsql volatile
as $$
begin
    raise exception 'this server is a standby, so it cannot grant, renew or release a lease'
        using errcode = 'cannot_connect_now', hint = 'Connect to the primary, or retry after the failover.';
end;
$$;
