-- Trigger of a protected table, for rows. It runs after the row is written, when no other trigger can change
-- it any more, and for the first row of each fence only: see fencegate.is_first_row. Arguments as in
-- fencegate.check_statement.
create or replace function fencegate.check_row() returns trigger
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
declare
    is_report boolean := tg_argv[2] = 'report';
    before text;
    after text;
    -- As in fencegate.check_write.
    is_done boolean;
begin
    if tg_argv[0] = 'fence' then
        is_done := fencegate.check_write(tg_argv[1], tg_relid, is_report) is null;
        return new;
    end if;
    if not fencegate.is_fence_column(tg_relid, tg_argv[1]) then
        is_done := fencegate.refuse_fence_column(tg_relid, tg_argv[1], is_report) is null;
        return new;
    end if;
    -- Only this column is read, and never the whole row: a cast that another role defined would run with the rights of fencegate's owner.
    if tg_op = 'INSERT' then
        execute format('select ($1).%I::text', tg_argv[1]) into after using new;
        is_done := fencegate.check_write(after, tg_relid, is_report) is null;
    elsif tg_op = 'DELETE' then
        execute format('select ($1).%I::text', tg_argv[1]) into before using old;
        is_done := fencegate.check_write(before, tg_relid, is_report) is null;
    else
        execute format('select ($1).%1$I::text, ($2).%1$I::text', tg_argv[1]) into before, after using old, new;
        -- The holder of a fence may put a row that has none under it.
        if after is distinct from before and fencegate.is_fence_name(before) then
            is_done := fencegate.check_write(before, tg_relid, is_report) is null;
        end if;
        is_done := fencegate.check_write(after, tg_relid, is_report) is null;
    end if;
    return new;
end;
$$;
