-- Raises ZF004 unless the text has the form of a token. The text itself is a secret, so the error does not show it.
create or replace function fencegate.require_token(fence text, token text) returns void
    language plpgsql immutable parallel safe
as $$
begin
    if not fencegate.is_token(token) then
        raise exception 'fence "%": this is not a token', fence
            using errcode = 'ZF004', detail = case
                when token is null then 'It is null.'
                when token = '' then 'It is empty.'
                when token ~ '[[:space:]"'']' then 'It has a space, a line end or a quote in it.'
                when token ~ '^[0-9]+$' then 'It is a number without the secret part.'
                else format('It has %s characters.', length(token)) end,
            hint = 'A token looks like 1042-9f86d081884c7d659a2feaa0c55ad015. fencegate.acquire returns one.';
    end if;
end;
$$;
