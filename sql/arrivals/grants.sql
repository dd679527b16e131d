-- The functions of this folder that programs may call.
grant execute on function
    fencegate.watch_job(text, text),
    fencegate.jobs_without_token(),
    fencegate.has_sessions(text)
to public;

-- Otherwise a role that could dump the schema before this table was added would need a new grant.
grant select on fencegate.token_arrival to public;
