-- Returns the rows of a semaphore's slots, given the common part of their names, such as `export.slot-`. It
-- reads one range of the index.
create or replace function fencegate.slots(prefix text) returns setof fencegate.current_token
    language sql stable
as $$
    select * from fencegate.current_token t
     where t.name > (prefix || '0') collate "C" and t.name < (prefix || ':') collate "C"
       and substr(t.name, length(prefix) + 1) ~ '^[1-9][0-9]{0,3}$'
$$;
