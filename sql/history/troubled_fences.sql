-- Fences with trouble in the last 24 hours, and the newest trouble of each: failed, expired, forced or
-- refused. It reads a limited number of rows, so it is as quick with a million fences as with ten.
create or replace view fencegate.troubled_fences as
    select distinct on (t.name) t.name, t.at, t.trouble
      from (select l.name collate "C", l.at, l.trouble from fencegate.troubled_leases() l
            union all
            (select r.fence, r.at, 'refused' from fencegate.rejection r
              where r.fence <> '' order by r.id desc limit 5000)
           ) t (name, at, trouble)
     where t.at > fencegate.clock() - interval '24 hours'
     order by t.name, t.at desc;
