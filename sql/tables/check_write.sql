-- Checks, for a write to a protected table, that this transaction has the current token of the fence: from fencegate.enter, or from the
-- connection's own setting, PGOPTIONS='-c fencegate.token=...'. It trusts neither, and asks fencegate.admits again for each statement, which
-- is cheap: a savepoint that is rolled back gives the token's lock up.
create or replace function fencegate.check_write(fence text, relation oid, is_report boolean) returns void
    language plpgsql volatile
as $$
declare
    token text;
    presented text;
    refusal record;
    reason text;
    current bigint;
    -- `perform` would add its SQL to the context of the error.
    is_done boolean;
begin
    -- Nearly all writes have one token, and it is current.
    if not is_report and fencegate.admits(fence, fencegate.token_hash(current_setting('fencegate.token', true))) then
        return;
    end if;
    reason := case when fencegate.is_fence_name(fence) then 'missing' else 'no-fence' end;
    if reason = 'missing' then
        foreach token in array string_to_array(coalesce(current_setting('fencegate.token', true), ''), ' ') loop
            if not is_report and fencegate.admits(fence, fencegate.token_hash(token)) then
                return;
            end if;
            if fencegate.is_token(token) then
                refusal := fencegate.refusal(fence, fencegate.token_hash(token));
                -- Report mode takes no locks: neither this writer nor the next holder has to wait.
                if is_report and refusal.reason is null then
                    return;
                end if;
                if presented is null or refusal.reason is distinct from 'stale' then
                    presented := token;
                    -- Null if the lease was renewed meanwhile.
                    reason := coalesce(refusal.reason, 'not-renewed');
                    current := refusal.current;
                end if;
            end if;
        end loop;
    end if;
    if reason = 'not-renewed' and not is_report and fencegate.wait_for_renewal(fence, fencegate.token_hash(presented))
       and fencegate.admits(fence, fencegate.token_hash(presented)) then
        return;
    end if;
    if is_report then
        perform fencegate.report_refusal(reason, fence, split_part(presented, '-', 1)::bigint, current, relation::regclass::text);
    else
        -- Of several stale tokens, fencegate.refuse chooses the one to name.
        is_done := fencegate.refuse(reason, fence, case reason when 'stale' then current_setting('fencegate.token') else presented end,
                                    current, relation::regclass::text) is null;
    end if;
end;
$$;
