-- Of several tokens, separated by spaces, returns the one that a fence's row names, or null. It only finds
-- the token: fencegate.admits decides whether it may write.
create or replace function fencegate.token_for(fence text, tokens text) returns text
    language plpgsql volatile set enable_seqscan = off
as $$
declare
    holder bytea := (select t.holder from fencegate.current_token t where t.name = fence collate "C");
    token text;
begin
    if holder is null then
        return null;
    end if;
    -- The newest ones come first.
    foreach token in array string_to_array(left(coalesce(tokens, ''), 500), ' ') loop
        if fencegate.token_hash(token) = holder then
            return token;
        end if;
    end loop;
    -- Thousands of tokens are hashed once in a transaction, and not once for each of their fences.
    if tokens is distinct from current_setting('fencegate.hashed_tokens', true) then
        perform set_config('fencegate.hashed_tokens', tokens, true),
                set_config('fencegate.token_hashes',
                           string_agg(fencegate.token_lock(fencegate.token_hash(t)) || '=' || t, ' '), true)
           from string_to_table(tokens, ' ') t;
    end if;
    token := split_part(current_setting('fencegate.token_hashes'), fencegate.token_lock(holder) || '=', 2);
    token := split_part(token, ' ', 1);
    return case when fencegate.token_hash(token) = holder then token end;
end;
$$;
