-- Checks, for a write to a protected table, that this transaction has the current token of the fence: from fencegate.enter, or from the
-- connection's own setting, PGOPTIONS='-c fencegate.token=...'. It trusts neither, and asks fencegate.admits again for each statement, which
-- is cheap: a savepoint that is rolled back gives the token's lock up.
--
-- `reset all` removes a token that fencegate.enter has set. So a write behind it in the same SQL string is
-- refused, and has to be sent separately.
create or replace function fencegate.check_write(fence text, relation oid, is_report boolean) returns void
    language plpgsql volatile
as $$
declare
    tokens text;
    presented text;
    reason text := 'no-fence';
    current bigint;
    -- `perform` would add its SQL to the context of the error.
    is_done boolean;
begin
    if not is_report and fencegate.admits(fence, fencegate.newest_hash()) then
        return;
    elsif current_setting('fencegate.arrival', true) = 'pending' then
        is_done := fencegate.record_arrival() is null;
    end if;
    tokens := current_setting('fencegate.token', true);
    if fencegate.is_fence_name(fence) then
        presented := fencegate.token_for(fence, tokens);
        if not is_report and fencegate.admits(fence, fencegate.token_hash(presented)) then
            return;
        end if;
        if presented is null then
            presented := (select t from string_to_table(tokens, ' ') t where fencegate.is_token(t) limit 1);
        end if;
        reason := 'missing';
    end if;
    if presented is not null then
        select r.reason, r.current into reason, current
          from fencegate.refusal(fence, fencegate.token_hash(presented)) r;
        -- Report mode takes no locks: neither this writer nor the next holder has to wait.
        if is_report and reason is null then
            return;
        end if;
        -- Null if the lease was renewed meanwhile.
        reason := coalesce(reason, 'not-renewed');
    end if;
    if fencegate.is_lifted(relation) then
        return;
    end if;
    if reason = 'not-renewed' and not is_report and fencegate.wait_for_renewal(fence, fencegate.token_hash(presented))
       and fencegate.admits(fence, fencegate.token_hash(presented)) then
        return;
    end if;
    if is_report then
        -- A statement counts once, however many partitions it writes.
        perform fencegate.report_refusal(reason, fence, split_part(presented, '-', 1)::bigint, current,
                                         coalesce(pg_partition_root(relation), relation)::text);
    else
        -- Of several stale tokens, fencegate.refuse chooses the one to name.
        is_done := fencegate.refuse(reason, fence, case reason when 'stale' then tokens else presented end,
                                    current, relation::regclass::text) is null;
    end if;
end;
$$;
