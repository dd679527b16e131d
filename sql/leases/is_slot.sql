-- Returns whether a fence is a slot of a semaphore, given the common part of the slots' names, such as
-- `export.slot-`. Postgres inlines it, and reads one range of the index.
create or replace function fencegate.is_slot(fence text, prefix text) returns boolean
    language sql immutable parallel safe
    return fence > (prefix || '0') collate "C" and fence < (prefix || ':') collate "C"
       and substr(fence, length(prefix) + 1) ~ '^[1-9][0-9]{0,3}$';
