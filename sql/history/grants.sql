-- The functions of this folder that programs may call.
grant execute on function
    fencegate.record_rejections, fencegate.latest_table_refusal, fencegate.table_refusals,
    fencegate.copy_table_refusal,
    fencegate.history_of, fencegate.last_success, fencegate.jobs, fencegate.recent_times
to public;
grant select on fencegate.history, fencegate.rejections, fencegate.troubled_fences to public;

-- Only the view fencegate.troubled_fences and the overview call this.
grant execute on function fencegate.troubled_leases to public;

-- Otherwise a role that could dump the schema before this table was added would need a new grant.
grant select on fencegate.copied_refusal to public;

-- pg_dump reads every sequence. The role for backups may have got its privileges before these existed.
grant select on sequence
    fencegate.table_refusal, fencegate.table_refusal_2, fencegate.table_refusal_3, fencegate.table_refusal_4,
    fencegate.table_refusal_5, fencegate.table_refusal_6, fencegate.table_refusal_7, fencegate.table_refusal_8
to public;
