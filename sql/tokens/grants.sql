-- The functions of this folder that programs may call.
grant execute on function
    fencegate.enter(text, text),
    fencegate.enter_session(text, text),
    fencegate.leave_session(text, text),
    fencegate.is_guarded(text),
    fencegate.try_enter(text, text),
    fencegate.admitted_fences(bytea[]),
    fencegate.refusal(text, bytea),
    fencegate.is_current(text, bytea),
    fencegate.fence_of_token(bytea),
    fencegate.require_fence_name(text),
    fencegate.is_fence_name(text),
    fencegate.shorten(text, int),
    fencegate.server_run(),
    fencegate.timeline()
to public;
