-- The functions of this folder that programs may call.
grant execute on function
    fencegate.record_rejections, fencegate.latest_table_refusal,
    fencegate.history_of, fencegate.last_success, fencegate.jobs, fencegate.recent_times
to public;
grant select on fencegate.history, fencegate.rejections, fencegate.troubled_fences to public;

-- pg_dump reads every sequence. The role for backups may have got its privileges before this one existed.
grant select on sequence fencegate.table_refusal to public;
