-- Raises an error if a request has no nonce.
create or replace function fencegate.require_nonce(nonce uuid) returns void
    language plpgsql immutable parallel safe
as $$
begin
    if nonce is null then
        raise exception 'the nonce is null'
            using errcode = 'null_value_not_allowed', hint = 'Leave it out, or pass a random UUID.';
    end if;
end;
$$;
