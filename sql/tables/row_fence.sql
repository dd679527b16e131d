-- Returns the fence of a row, given the protection's prefix, if any, and the text of the row's fence column.
-- A row with null or an empty text has no fence. The gateway's `FenceField::text_of` is the inverse.
create or replace function fencegate.row_fence(prefix text, value text) returns text
    language sql immutable parallel safe
    return coalesce(prefix, '') || nullif(value, '');
