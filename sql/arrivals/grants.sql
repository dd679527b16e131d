-- The functions of this folder that programs may call.
grant execute on function
    fencegate.watch_job(text, text),
    fencegate.jobs_without_token(),
    fencegate.has_sessions(text)
to public;
