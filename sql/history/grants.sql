-- The functions of this folder that programs may call.
grant execute on function
    fencegate.record_rejections,
    fencegate.history_of, fencegate.last_success, fencegate.jobs, fencegate.recent_times
to public;
grant select on fencegate.history, fencegate.rejections, fencegate.troubled_fences to public;
