-- The functions of this folder that programs may call.
grant execute on function
    fencegate.acquire_once_for, fencegate.begin_run, fencegate.complete, fencegate.done_for,
    fencegate.end_run, fencegate.has_succeeded, fencegate.has_written, fencegate.run_state,
    fencegate.scheduled_time, fencegate.skip_reason
to public;
grant select on fencegate.scheduled_runs to public;

-- These and the views call the following with the program's own rights.
grant execute on function
    fencegate.end_run_as_owner, fencegate.is_running, fencegate.left_open, fencegate.needs_outcome,
    fencegate.is_completed, fencegate.is_far_ahead, fencegate.is_scheduled_run, fencegate.require_scheduled_time
to public;
