-- The functions of this folder that programs may call.
grant execute on function fencegate.revision(), fencegate.longest_lock_wait() to public;
