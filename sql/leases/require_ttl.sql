-- Raises an error if no lease lasts for so long.
create or replace function fencegate.require_ttl(ttl interval) returns void
    language plpgsql immutable parallel safe
as $$
begin
    if fencegate.is_ttl(ttl) is not true then
        raise exception 'ttl must be from 100 ms to 1 day, not %', coalesce(ttl::text, 'null')
            using errcode = 'invalid_parameter_value';
    end if;
end;
$$;
