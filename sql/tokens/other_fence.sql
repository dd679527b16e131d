-- Of the tokens of a refused write, separated by spaces, returns the number of the one to name, and the fence that it belongs to, if all of them
-- belong to other fences. To tell that takes a search, which is left out where there are thousands of fences.
create or replace function fencegate.other_fence(tokens text, out number text, out name text)
    language plpgsql stable
as $$
begin
    number := split_part(tokens, '-', 1);
    if pg_relation_size('fencegate.current_token') < 1000000 then
        select split_part(token, '-', 1), t.name into number, name
          from unnest(string_to_array(tokens, ' ')) token
          left join fencegate.current_token t on t.holder = fencegate.token_hash(token)
         where fencegate.is_token(token)
         order by t.name is not null limit 1;
    end if;
end;
$$;
