-- Returns whether a fence is held by a run whose success is stored already: by fencegate.complete, or by a
-- call of fencegate.end_run that has left the lease held.
create or replace function fencegate.is_completed(t fencegate.current_token) returns boolean
    language sql stable security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off
    return exists (select from fencegate.scheduled_run r
                    where r.fence = t.name and r.holder = t.holder
                      and r.scheduled_for = (select s.begun_for from fencegate.schedule s
                                              where s.fence = t.name))
        or exists (select from fencegate.latest_run l
                    where l.fence = t.name and l.holder = t.holder and l.reason = 'returned'
                      and t.once > interval '0');
