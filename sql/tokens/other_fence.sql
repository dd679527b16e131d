-- Of the tokens of a refused write, separated by spaces, returns the number of the one to name, and the fence
-- that it belongs to, if all of them belong to other fences.
create or replace function fencegate.other_fence(tokens text, out number text, out name text)
    language plpgsql stable
as $$
begin
    select split_part(token, '-', 1), fence into number, name
      from unnest(string_to_array(tokens, ' ')) token,
           fencegate.fence_of_token(fencegate.token_hash(token)) fence
     where fencegate.is_token(token)
     order by fence is not null limit 1;
end;
$$;
