-- Raises ZF004 unless the text can be the name of a fence.
create or replace function fencegate.require_fence_name(name text) returns void
    language plpgsql stable parallel safe
as $$
begin
    if not fencegate.is_fence_name(name) then
        raise exception 'not the name of a fence: %',
            coalesce('"' || fencegate.shorten(name, 200) || '"', 'null')
            using errcode = 'ZF004',
                  hint = 'A name must have 1 to 200 bytes, no slash and no control character, '
                         'and must not be . or ..';
    end if;
end;
$$;
