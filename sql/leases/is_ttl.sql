-- Returns whether a lease can last for so long.
create or replace function fencegate.is_ttl(ttl interval) returns boolean
    language sql immutable parallel safe
    return ttl between '100 ms' and '1 day';
