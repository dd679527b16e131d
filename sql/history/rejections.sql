-- The newest refused writes, for roles that may not read the table.
create or replace view fencegate.rejections as
    select r.id, r.at, r.fence, r.reason, r.presented, r.current, r.late, r.source, r.client,
           r.relation, r.count
      from fencegate.rejection r;
