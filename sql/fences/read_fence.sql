-- Returns the row of a fence, and makes it if there is none.
create or replace function fencegate.read_fence(fence text) returns fencegate.current_token
    language plpgsql volatile
as $$
declare
    seen fencegate.current_token;
begin
    select * into seen from fencegate.current_token t where t.name = fence collate "C";
    if not found then
        perform fencegate.require_fence_name(fence);
        -- The time is for fencegate.delete_idle_fences, if no client ever acquires the fence.
        insert into fencegate.current_token (name, expires_at) values (fence, clock_timestamp()) on conflict do nothing;
        -- In a later statement than the insert, which waits for a transaction that deletes the fence: see fencegate.delete_idle_fences.
        update fencegate.current_token t set number = f.number from fencegate.number_floor f
         where t.name = fence collate "C" and t.granted_at is null and t.number < f.number;
        -- Until this transaction commits, no other client can use the fence.
        perform fencegate.limit_idle_time('3s');
        select * into seen from fencegate.current_token t where t.name = fence collate "C";
    end if;
    return seen;
end;
$$;
