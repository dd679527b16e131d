-- The functions of this folder that programs may call.
grant execute on routine
    fencegate.fence_state
to public;
grant select on fencegate.fences to public;

-- Public functions and views call these with the program's own rights.
grant execute on function
    fencegate.clock, fencegate.is_held, fencegate.lease_end, fencegate.pattern_warning,
    fencegate.reserved_until
to public;
