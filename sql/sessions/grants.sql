-- Public functions of other folders call these with the program's own rights.
grant execute on function
    fencegate.register_session, fencegate.registered_sessions, fencegate.forget_reused_pid,
    fencegate.backend_start, fencegate.terminate_session
to public;
