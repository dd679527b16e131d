-- The functions of this folder that programs may call.
grant execute on routine
    fencegate.replace_tokens, fencegate.missing_grant
to public;

-- Public functions and views call these with the program's own rights.
grant execute on function
    fencegate.refuse_release, fencegate.end_own_sessions, fencegate.writers, fencegate.takeover_warning
to public;

-- pg_dump reads every sequence. The role for backups may have got its privileges before this one existed.
grant select on sequence fencegate.durable_commit to public;
