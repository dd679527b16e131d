-- Trigger of a protected table whose column names the fence of each row. It runs after a statement, and checks
-- the rows in its transition tables. Postgres leaves some rows of a merge out of those, so this is only a
-- second line, where the row triggers cannot see everything. Arguments as in fencegate.check_statement.
create or replace function fencegate.check_rows() returns trigger
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
    set plan_cache_mode = force_generic_plan
as $$
declare
    covered oid;
    is_report boolean;
    row_count int;
    query text;
    fences text[];
    fence text;
    is_pair boolean;
    -- As in fencegate.check_write.
    is_done boolean;
begin
    -- The row triggers may be gone with their column, or be those of an earlier version. A table that
    -- inherits from this one may have none yet.
    select t.tgrelid into covered from pg_trigger t
     where t.tgrelid = tg_relid and t.tgname between 'fencegate_row_a' and 'fencegate_row_z';
    perform from pg_class c where c.oid = covered and (c.relkind = 'p' or not c.relhassubclass);
    if found then
        return null;
    end if;
    is_report := tg_argv[2] = 'report';
    is_pair := true;
    if tg_op = 'INSERT' then
        perform from new_rows limit 2;
    else
        perform from old_rows limit 2;
    end if;
    get diagnostics row_count = row_count;
    if row_count = 0 then
        -- A trigger may have routed the rows to a child table that has no triggers yet. Their fence is
        -- unknown, so only a holder whose tokens are all stale can be refused.
        if tg_op = 'INSERT' and not is_report
           and string_to_array(coalesce(current_setting('fencegate.token', true), ''), ' ')
               <@ (fencegate.admit_tokens() || '{required}') then
            is_done := fencegate.check_tokens(tg_relid) is null;
        end if;
        return null;
    elsif not fencegate.is_fence_column(tg_relid, tg_argv[1]) then
        is_done := fencegate.refuse_fence_column(tg_relid, tg_argv[1], is_report) is null;
        return null;
    end if;
    -- The fences of all rows, before and after the statement. An update may put a row that has no fence under one. Only this column is read, as in
    -- fencegate.check_row.
    -- A row that moves to another partition has no new version if a trigger keeps it from there. Only an update has both tables.
    if tg_op = 'UPDATE' then
        perform from new_rows limit 1;
        is_pair := found;
    end if;
    if row_count = 1 and is_pair then
        query := case tg_op when 'INSERT' then 'select array[%1$s] from new_rows'
                            when 'DELETE' then 'select array[%1$s] from old_rows'
                            else 'select array[(select %1$s from new_rows), %1$s] from old_rows' end;
    else
        -- In a collation of the column, two names may count as one.
        query := 'select array_agg(f.fence) filter (where f.remains or fencegate.is_fence_name(f.fence))
                    from (select f.fence collate "C", bool_or(f.remains) from ('
                 || case tg_op when 'INSERT' then 'select %1$s, true from new_rows'
                               when 'DELETE' then 'select %1$s, true from old_rows'
                               else 'select %1$s, true from new_rows union all select %1$s, false from old_rows' end
                 || ') f (fence, remains) group by 1 order by 1) f (fence, remains)';
    end if;
    execute format(query, format('fencegate.row_fence($1, %I::text collate "C")', tg_argv[1]))
       into fences using tg_argv[3];
    if fences[2] is distinct from fences[1] and row_count = 1 and is_pair and tg_op = 'UPDATE' and not fencegate.is_fence_name(fences[2]) then
        fences := fences[1:1];
    end if;
    foreach fence in array coalesce(fences, array[null]) loop
        is_done := fencegate.check_write(fence, tg_relid, is_report) is null;
    end loop;
    return null;
end;
$$;
