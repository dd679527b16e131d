-- Acquires the fence of a job for one scheduled time, and returns its token. Returns null at once if the fence
-- is not free, or if a run for this time or a later one has succeeded: fencegate.skip_reason tells which. With
-- `backfill`, the success of a later time does not count.
--
-- End the run with fencegate.end_run. With `exactly_once`, it succeeds only if one of its transactions
-- commits fencegate.complete. A run that failed or crashed can be repeated.
--
-- The other arguments are those of fencegate.acquire.
create or replace function fencegate.acquire_once_for(
    fence text, scheduled_for timestamptz, ttl interval default '30 s', label text default null,
    nonce uuid default gen_random_uuid(), backfill boolean default false, exactly_once boolean default false
) returns text
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    token text;
begin
    perform fencegate.require_scheduled_time(scheduled_for), fencegate.wait_for_attempt(nonce);
    -- A late client must not hold the fence even for a moment: a run for the next time would be skipped.
    if fencegate.run_state(fence, scheduled_for, backfill) <> 'due' then
        return null;
    end if;
    select a.tokens[1] into token from fencegate.acquire_many(array[fence], ttl, label, nonce, false) a;
    if token is null or fencegate.begin_run(fence, token, scheduled_for, backfill, exactly_once) then
        return token;
    end if;
    perform fencegate.release(fence, token, unused => true);
    return null;
end;
$$;
