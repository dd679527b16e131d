-- Lets this transaction write under the fence, or raises an error. Until the commit, no newer holder can
-- write, or even acquire the fence. It returns true. Pass the token as a bind parameter, because a literal
-- ends up in logs. Of several tokens, separated by spaces, it takes the fence's own.
--
--   begin; select fencegate.enter('billing', $1); update invoice set paid = true where id = 7; commit;
--   update invoice set paid = true where id = 7 and fencegate.enter('billing', $1);
create or replace function fencegate.enter(fence text, token text) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
declare
    refusal record;
begin
    if transaction_timestamp() = statement_timestamp() and fencegate.is_lone_enter(current_query()) then
        raise exception 'fence "%": enter outside a transaction block guards nothing', fence
            using errcode = 'ZF005',
                  hint = 'Send begin first or switch autocommit off. Or, if the table is not protected, use one statement: update ... where ... and fencegate.enter(...)';
    elsif strpos(token collate "C", ' ') > 0 then
        -- A list is entered once for each of its fences, so only a refusal may read all of it.
        token := coalesce(fencegate.token_for(fence, token), token);
    end if;
    if fencegate.admits(fence, fencegate.token_hash(token)) then
        if current_setting('citus.version', true) is not null then
            perform fencegate.begin_on_workers();
        end if;
        return fencegate.add_token(token) is not null;
    end if;
    perform fencegate.require_fence_name(fence);
    if fencegate.is_token_list(token) is not true then
        perform fencegate.require_token(fence, token);
    end if;
    refusal := fencegate.refusal(fence, fencegate.token_hash(token));
    -- Null if the lease was renewed meanwhile.
    return fencegate.refuse(coalesce(refusal.reason, 'not-renewed'), fence, token collate "C", refusal.current, null) is null;
end;
$$;
