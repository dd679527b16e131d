-- Returns whether a text has the form of a token: a number from 1 to 2^63 - 1 without leading zeros, a hyphen, 32 lower-case hexadecimal
-- digits. `src/types/token.rs` has the same rule. It uses no regular expression: one with counted repetitions
-- takes 100 microseconds.
create or replace function fencegate.is_token(token text) returns boolean
    language sql immutable parallel safe
    return coalesce(
        length(token) >= 34 and length(token) <= 52 and substr(token, length(token) - 32, 1) = '-'
        and translate(right(token, 32), '0123456789abcdef', '') = ''
        and translate(left(token, length(token) - 33), '0123456789', '') = '' and left(token, 1) <> '0'
        and (length(token) < 52 or left(token, 19) collate "C" <= '9223372036854775807'), false);
