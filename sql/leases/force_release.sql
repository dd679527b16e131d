-- Ends the lease of a fence without its token, for operators, and the time for which it is reserved. Returns whether there was a lease. The new
-- generation ends acquisitions that are under way.
--
-- If the lock is in another service, read the fence's number, delete the lock, and pass the number here: a client that has acquired the fence since
-- then keeps its lease.
create or replace function fencegate.force_release(fence text, number bigint default null) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
as $$
declare
    seen fencegate.current_token;
    next fencegate.current_token;
begin
    loop
        seen := fencegate.read_fence(fence);
        if number <> seen.number then
            update fencegate.current_token t set generation = gen_random_uuid() where t.name = fence collate "C";
            return false;
        end if;
        next := seen;
        next.holder := null;
        next.ttl := null;
        next.once := null;
        next.generation := gen_random_uuid();
        if fencegate.replace_token(seen, next) then
            return seen.holder is not null;
        end if;
    end loop;
end;
$$;
