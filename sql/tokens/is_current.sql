-- Returns whether fencegate.refusal would find no reason, at half of its cost. It is for the gateway's reads, and
-- must not admit a write, because it takes no lock. It is stable, so it has the snapshot of the calling statement.
create or replace function fencegate.is_current(fence text, hash bytea) returns boolean
    language plpgsql stable
as $$
begin
    return exists (select from fencegate.current_token t
                    where t.holder = hash and t.name = fence collate "POSIX" and t.server_run = fencegate.server_run());
end;
$$;
