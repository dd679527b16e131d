-- Returns the flags of `fencegate protect` that restore a row of fencegate.protected_table.
create or replace function fencegate.protect_flags(
    fence text, fence_column name, mode text, operations text[]
) returns text[]
    language sql immutable
    return case when mode = 'optional' then array['--mode', 'optional']
                when fence_column is null then array['--fence', fence]
                when fence is not null then array['--fence-prefix', rtrim(fence, '/')] end
        || case when fence_column is not null then array['--fence-column', fence_column::text] end
        || case mode when 'report' then array['--mode', 'report'] end
        || case when not operations @> '{insert,update,delete}'
                then array['--operations', array_to_string(operations, ',')] end;
