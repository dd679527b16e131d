-- Like fencegate.enter, but returns false if the token may not write. The caller must check the result, and
-- be in a transaction block. fencegate.refusal returns the reason.
create or replace function fencegate.try_enter(fence text, token text) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
begin
    if strpos(token collate "C", ' ') > 0 then
        -- Not null, because fencegate.admits must still raise 40001 if the snapshot is too old to tell.
        token := coalesce(fencegate.token_for(fence, token), '');
    end if;
    if fencegate.admits(fence, fencegate.token_hash(token)) then
        if current_setting('citus.version', true) is not null then
            perform fencegate.begin_on_workers();
        end if;
        return fencegate.add_token(token) is not null;
    end if;
    return false;
end;
$$;
