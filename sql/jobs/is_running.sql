-- Returns whether this token holds the fence as a run for a scheduled time.
create or replace function fencegate.is_running(fence text, token text) returns boolean
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off
as $$
begin
    return exists (select from fencegate.current_token t
                    where t.holder = fencegate.token_hash(token) and t.name = fence collate "POSIX"
                      and fencegate.is_scheduled_run(t));
end;
$$;
