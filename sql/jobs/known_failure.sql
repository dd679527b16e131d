-- Returns why a release cannot store the success of the run under the token with this SHA-256, or null if it
-- can: the run has failed already, or it is `exactly_once`. The result is a reason of fencegate.end_run.
create or replace function fencegate.known_failure(fence text, hash bytea) returns text
    language plpgsql stable set enable_seqscan = off
as $$
begin
    return (select case when l.reason not in ('completed', 'returned') then l.reason
                        when l.exactly_once then 'not-completed' end
              from fencegate.latest_run l
             where l.fence = known_failure.fence collate "C" and l.holder = hash);
end;
$$;
