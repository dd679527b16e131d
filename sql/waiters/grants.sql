-- The functions of this folder that programs may call.
grant execute on routine
    fencegate.wait, fencegate.wake_key
to public;

-- Public functions and views call these with the program's own rights.
grant execute on function
    fencegate.count_waiters, fencegate.wait_for_attempt
to public;

-- Only `fencegate run` calls this.
grant execute on function fencegate.suspend_waiter to public;

-- Only the overview of the CLI and the gateway calls this.
grant execute on function fencegate.awaited_fences to public;

-- Only the library for Rust, the CLI and the gateway call this.
grant execute on function fencegate.note_waiting_run to public;
