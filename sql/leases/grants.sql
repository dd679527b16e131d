-- The functions of this folder that programs may call.
grant execute on function
    fencegate.acquire(text, interval, text, uuid, bigint, interval),
    fencegate.acquire_as_owner(text, interval, text, uuid, bigint, interval),
    fencegate.renew(text, text, interval, boolean),
    fencegate.acquire_many(text[], interval, text, uuid, boolean, bigint),
    fencegate.release(text, text, boolean, boolean),
    fencegate.acquire_many_as_owner(text[], interval, text, uuid, boolean, bigint),
    fencegate.release_as_owner(text, text, boolean, boolean),
    fencegate.replace_tokens(text[], text[], bigint[], text[], uuid[], text[], text[], uuid[]),
    fencegate.take(text, bigint, bigint, text, uuid, text, text, uuid, interval),
    fencegate.take_as_owner(text, bigint, bigint, text, uuid, text, text, uuid, interval),
    fencegate.end_own_sessions(text),
    fencegate.writers(bigint),
    fencegate.missing_grant(),
    fencegate.fence_state(text),
    fencegate.clock()
to public;
grant execute on procedure fencegate.wait(text, interval, interval, text, text) to public;
grant select on fencegate.fences to public;
