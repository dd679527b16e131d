-- Returns whether the success of the scheduled run under this token is stored, by fencegate.complete or by its
-- release. Unlike fencegate.end_run, it does not end the run, so false is not final.
--
-- It is volatile, so that it sees a release in the same statement.
create or replace function fencegate.has_succeeded(fence text, token text) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off
as $$
declare
    hash bytea := fencegate.token_hash(token);
begin
    perform fencegate.require_token(fence, token);
    -- With this collation, only the index on `holder` serves the condition.
    return exists (select from fencegate.scheduled_run r
                    where r.holder = hash and r.fence = has_succeeded.fence collate "POSIX");
end;
$$;
