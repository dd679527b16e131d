-- The newest refused writes, for roles that may not read the table. A key is data from a user's table, so
-- those roles do not see it.
create or replace view fencegate.rejections as
    select r.id, r.at, r.fence, r.reason, r.presented, r.current, r.late, r.source, r.client,
           r.relation, r.count,
           case when has_table_privilege('fencegate.rejection', 'select') then r.key end as key
      from fencegate.rejection r;
