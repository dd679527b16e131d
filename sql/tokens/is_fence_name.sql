-- Returns whether a text can be the name of a fence: 1 to 200 bytes without slashes and control characters, and not `.` or `..`.
-- `src/name.rs` has the same rule.
create or replace function fencegate.is_fence_name(name text) returns boolean
    language sql immutable parallel safe
    return name is not null and octet_length(name) between 1 and 200
        and name not in ('.', '..') and name collate "C" !~ '[/\x01-\x1f\x7f]' and name !~ '[\u0080-\u009f]';
