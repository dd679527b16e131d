-- Returns whether two JSON texts differ only in white space and in the escapes of their strings. A client that parses
-- a `json` column and writes it back changes those.
create or replace function fencegate.is_same_json(one json, other json) returns boolean
    language plpgsql immutable strict
as $$
begin
    -- jsonb ignores the order of members, and the spelling of numbers. json_strip_nulls keeps both, and writes all else
    -- in one way. It must find no null to strip.
    return one::jsonb = other::jsonb
       and json_strip_nulls(replace(one::text, 'null', 'true')::json)::text
         = json_strip_nulls(replace(other::text, 'null', 'true')::json)::text;
exception when data_exception or feature_not_supported then
    -- Only `json` accepts some texts, such as \u0000.
    return false;
end;
$$;
