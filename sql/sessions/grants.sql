-- Public functions of other folders call these with the program's own rights.
grant execute on function
    fencegate.register_session, fencegate.registered_sessions, fencegate.forget_reused_pid
to public;
