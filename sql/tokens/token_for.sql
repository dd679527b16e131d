-- Of several tokens, separated by spaces, returns the one that a fence's row names, or null. It only finds
-- the token: fencegate.admits decides whether it may write.
create or replace function fencegate.token_for(fence text, tokens text) returns text
    language plpgsql volatile set enable_seqscan = off
as $$
declare
    holder bytea := (select t.holder from fencegate.current_token t where t.name = fence collate "C");
    -- The newest tokens come first. Unlike substr, the cast does not read the rest of the text.
    candidates text := tokens::varchar(500);
    token text;
begin
    if holder is null or tokens is null then
        return null;
    end if;
    for attempt in 1..3 loop
        foreach token in array string_to_array(coalesce(candidates, ''), ' ') loop
            if fencegate.token_hash(token) = holder then
                return token;
            end if;
        end loop;
        exit when octet_length(tokens) <= 500;
        -- Thousands of tokens are sorted into settings of the transaction, by the first byte of their hash.
        -- Otherwise a statement would hash all of them again for each of its fences.
        if attempt = 2 then
            exit when tokens = current_setting('fencegate.sorted_tokens', true);
            perform set_config('fencegate.sorted_tokens', tokens, true);
            perform set_config('fencegate.tokens_' || get_byte(fencegate.token_hash(t), 0), string_agg(t, ' '), true)
               from string_to_table(tokens, ' ') t group by get_byte(fencegate.token_hash(t), 0);
        end if;
        candidates := current_setting('fencegate.tokens_' || get_byte(holder, 0), true);
    end loop;
    return null;
end;
$$;
