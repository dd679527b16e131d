-- Raises an error if a fence cannot be reserved for so long.
create or replace function fencegate.require_once(once interval) returns void
    language plpgsql immutable parallel safe
as $$
begin
    if once not between '100 ms' and '1 year' then
        raise exception 'once must be from 100 ms to 1 year, not %', once
            using errcode = 'invalid_parameter_value';
    end if;
end;
$$;
