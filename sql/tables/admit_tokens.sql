-- Applies fencegate.admits to each token of this transaction, for a table in optional mode: each must be the
-- current token of its fence, whichever fence that is. The tokens are those of the setting fencegate.token,
-- and those of fencegate.login_hashes.
--
-- Returns the tokens that it has not admitted. An empty word stands for a hash of the login, and `required`
-- for a missing token. As a role's default for the setting, that word makes a missing token an error:
-- PGOPTIONS replaces the default, and fencegate.enter adds to it.
--
-- An admitted token stays current until the transaction ends, so each is checked only once. A rollback to a
-- savepoint gives up the token's lock, and resets fencegate.checked_tokens, too. A session can forge that
-- setting, but it could as well drop its token.
create or replace function fencegate.admit_tokens() returns text[]
    language plpgsql volatile
as $$
declare
    -- The space tells a checked transaction that has only the login's hashes from an unchecked one.
    tokens text := coalesce(current_setting('fencegate.token', true), '') || ' ';
    checked text := nullif(current_setting('fencegate.checked_tokens', true), '');
    unchecked text := tokens;
    login_hashes bytea[] := '{}';
    token text;
    hash bytea;
    fence text;
    refused text[] := '{}';
    -- As in fencegate.check_write.
    is_done boolean;
begin
    if tokens = checked then
        return refused;
    -- New tokens come first: see fencegate.add_token.
    elsif right(tokens, length(checked) + 1) = ' ' || checked then
        unchecked := left(tokens, -length(checked) - 1);
    elsif current_setting('application_name') ^@ 'fencegate:' then
        login_hashes := fencegate.login_hashes();
    end if;
    if tokens = 'required ' and login_hashes = '{}' then
        return '{required}';
    end if;

    -- The list ends with an empty word. That stands for the login's hashes that no token has had.
    foreach token in array string_to_array(unchecked, ' ') loop
        continue when token = 'required';
        foreach hash in array case token when '' then login_hashes else array[fencegate.token_hash(token)] end
        loop
            login_hashes := array_remove(login_hashes, hash);
            if current_setting('fencegate.arrival', true) = 'pending'
               or token = '' and current_setting('fencegate.arrival', true) is distinct from 'recorded' then
                is_done := fencegate.record_arrival() is null;
            end if;
            fence := fencegate.fence_of_token(hash);
            continue when fence is not null and fencegate.admits(fence, hash);
            refused := refused || token;
        end loop;
    end loop;
    if refused = '{}' then
        checked := set_config('fencegate.checked_tokens', tokens, true);
    end if;
    return refused;
end;
$$;
