-- Returns the name of the queue that all slots of one name share, given one of them: `export.slot-/` for
-- `export.slot-2`. No fence has such a name.
create or replace function fencegate.slot_queue(slot text) returns text
    language sql immutable parallel safe
    return rtrim(slot, '0123456789') || '/';
