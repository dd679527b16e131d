-- Refuses or reports a write to a table whose column cannot name the fence of each row any more.
create or replace function fencegate.refuse_fence_column(relation oid, name name, is_report boolean) returns void
    language plpgsql volatile
as $$
begin
    if is_report then
        perform fencegate.check_write(null, relation, true);
    else
        perform fencegate.record_table_refusal(relation::regclass::text, 'ZF003');
        raise exception 'write to % refused: its column "%", which named the fence of each row, is gone, replaced or has another type', relation::regclass, name
            using errcode = 'ZF003', hint = 'Its owner has to call fencegate.protect again.';
    end if;
end;
$$;
