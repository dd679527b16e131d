-- Returns each fence's newest lease that has failed, expired or been released by force in the last 24 hours.
-- `at` is the end of the lease. Each part reads a limited number of rows, so it is as quick with a million
-- fences as with ten.
create or replace function fencegate.troubled_leases() returns table (name text, at timestamptz, trouble text)
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp set jit = off
as $$
begin
    return query
    select distinct on (t.name) t.name, t.at, t.trouble
      from ((select e.fence, e.ended_at, e.outcome from fencegate.ended_lease e
              where e.outcome <> 'released' order by e.id desc limit 5000)
            union all
            -- The holder is gone, and no other client has come yet.
            select f.name, f.expires_at, 'expired'
              from (select c.name, c.expires_at, fencegate.is_held(c) as held, c as token
                      from fencegate.current_token c where c.holder is not null
                     order by c.name limit 10000) f
             where not f.held and f.expires_at < fencegate.clock() and not fencegate.is_completed(f.token)
           ) t (name, at, trouble)
     where t.at > fencegate.clock() - interval '24 hours'
     order by t.name, t.at desc;
end;
$$;
