-- They have more arguments since, and the old ones would make calls ambiguous. One that a user's view or
-- function depends on stays under another name, and goes on working: it calls the new `_as_owner` function.
do $$
declare
    signature text;
    old regprocedure;
begin
    foreach signature in array array[
        'take(text, bigint, bigint, text, uuid, text, text, uuid, interval)',
        'take_as_owner(text, bigint, bigint, text, uuid, text, text, uuid, interval)',
        'acquire_many(text[], interval, text, uuid, boolean, bigint)',
        'acquire_many_as_owner(text[], interval, text, uuid, boolean, bigint)',
        'release(text, text, boolean, boolean)',
        'release_as_owner(text, text, boolean, boolean)',
        'replace_tokens(text[], text[], bigint[], text[], uuid[], text[], text[], uuid[])'
    ] loop
        old := to_regprocedure('fencegate.' || signature);
        continue when old is null;
        begin
            execute format('drop function %s', old);
        exception when dependent_objects_still_exist then
            if split_part(signature, '(', 1) not in ('take', 'acquire_many', 'release') then
                raise;
            end if;
            execute format('alter function %s rename to %I', old, split_part(signature, '(', 1) || '_v1');
        end;
    end loop;
end;
$$;
