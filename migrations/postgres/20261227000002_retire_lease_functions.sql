-- They have more arguments since, and the old ones would make calls ambiguous. They are renamed, not dropped:
-- calls that wait for this migration would fail, and a user's view or function may depend on one. The old
-- `take`, `acquire_many` and `release` go on working, because they call the new `_as_owner` functions.
do $$
declare
    signature text;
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
        if to_regprocedure('fencegate.' || signature) is not null then
            execute format('alter function fencegate.%s rename to %s_v1',
                           signature, split_part(signature, '(', 1));
        end if;
    end loop;
end;
$$;
