-- The functions of this folder that programs may call.
grant execute on function
    fencegate.check_schema_change(),
    fencegate.check_concurrent_change(),
    fencegate.check_concurrently_changed(regclass)
to public;
