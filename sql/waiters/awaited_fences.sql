-- Lists the fences and slots for which clients wait in the queue. A standby cannot read the queue.
create or replace function fencegate.awaited_fences() returns setof text
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp set jit = off
as $$
begin
    if pg_is_in_recovery() then
        return;
    end if;
    return query
    with queue as (select distinct w.fence from fencegate.waiter w where w.expires_at > fencegate.clock())
    -- See fencegate.note_waiting_run.
    select distinct split_part(q.fence, '/', 1) from queue q where q.fence not like '%/'
    union all
    -- See fencegate.slot_queue. The digits sort between the slash and the colon.
    select t.name from queue q
      join fencegate.current_token t on t.name > q.fence and t.name < rtrim(q.fence, '/') || ':'
     where q.fence like '%/';
end;
$$;
