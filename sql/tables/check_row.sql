-- Trigger of a protected table, for rows. It runs after the row is written, when no other trigger can change
-- it any more, and for the first row of each fence only: see fencegate.row_condition. Arguments as in
-- fencegate.check_statement.
create or replace function fencegate.check_row() returns trigger
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
declare
    is_report boolean := tg_argv[2] = 'report';
    watched text;
    before text;
    after text;
    -- As in fencegate.check_write.
    is_done boolean;
begin
    if tg_argv[0] = 'fence' then
        is_done := fencegate.check_write(tg_argv[1], tg_relid, is_report) is null;
        return new;
    end if;
    -- The condition stays with its column, whatever its name. If another column has taken the name, the
    -- condition has passed over rows of other fences.
    watched := fencegate.condition_column(tg_relid, tg_name);
    if watched is distinct from tg_argv[1] then
        if watched is null and not is_report then
            raise exception '% was protected after this transaction began', tg_relid::regclass
                using errcode = 'serialization_failure', hint = 'Repeat the transaction.';
        -- The triggers of earlier versions have no such condition.
        elsif watched <> '' or not fencegate.is_fence_column(tg_relid, tg_argv[1]) then
            is_done := fencegate.refuse_fence_column(tg_relid, tg_argv[1], is_report) is null;
            return new;
        end if;
    end if;
    -- `concat` calls no cast. One that another role defined would run with the rights of fencegate's owner.
    if tg_op = 'UPDATE' then
        execute format('select concat(($1).%1$I), concat(($2).%1$I)', tg_argv[1])
           into before, after using old, new;
        -- The holder of a fence may put a row that has none under it.
        if after <> before then
            before := fencegate.row_fence(tg_argv[3], before);
            if fencegate.is_fence_name(before) then
                is_done := fencegate.check_write(before, tg_relid, is_report) is null;
            end if;
        end if;
    elsif tg_op = 'INSERT' then
        execute format('select concat(($1).%I)', tg_argv[1]) into after using new;
    else
        execute format('select concat(($1).%I)', tg_argv[1]) into after using old;
    end if;
    is_done := fencegate.check_write(fencegate.row_fence(tg_argv[3], after), tg_relid, is_report) is null;
    return new;
end;
$$;
