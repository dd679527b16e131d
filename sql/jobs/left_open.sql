-- Gives the transactions under a token half a second to finish. Returns null if they have, and then keeps new
-- ones out. Otherwise returns fencegate.open_access. A token that is not current has no transactions.
create or replace function fencegate.left_open(fence text, token text, waits_for_readers boolean) returns text
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set enable_seqscan = off
as $$
declare
    hash bytea := fencegate.token_hash(token);
begin
    perform from fencegate.current_token t where t.holder = hash and t.name = fence collate "POSIX";
    if not found then
        return null;
    elsif not waits_for_readers and fencegate.open_access(hash) = 'read' then
        return 'read';
    end if;
    -- The same order of locks as in fencegate.release_as_owner.
    perform pg_advisory_xact_lock(fencegate.takeover_lock(hash));
    perform fencegate.wait_for_writers(fence, token);
    return null;
exception when object_in_use then
    return fencegate.open_access(hash);
end;
$$;
