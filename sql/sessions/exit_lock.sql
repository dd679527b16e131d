-- Key of the advisory lock that a session shares if it has left its fences, and could not delete its rows.
create or replace function fencegate.exit_lock() returns bigint
    language sql immutable parallel safe
    return hashtextextended('fencegate.exit_lock', 7411);
