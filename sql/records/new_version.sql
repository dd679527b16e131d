-- Version for a record: microseconds since 1970. A writer raises it above the record's last version where that is not smaller.
create or replace function fencegate.new_version() returns bigint
    language sql volatile parallel safe
    return (extract(epoch from clock_timestamp()) * 1000000)::bigint;
