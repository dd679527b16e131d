-- The condition of the row triggers: returns whether this is the first row with this key. The key is a hash
-- of the row's fence and of fencegate.statement_seed. So fencegate.check_row runs once for each fence that
-- a statement writes, and the other rows cost a hash and a lookup.
--
-- The keys are kept in 64 settings of the transaction. A session can change those, but gains nothing: it
-- cannot foresee a key, and a key that is missing only repeats the check. For that reason old keys may drop
-- out. It is a single expression, so that Postgres inlines it.
create or replace function fencegate.is_first_row(key bigint) returns boolean
    language sql volatile
    return case
        when strpos(current_setting('fencegate.rows_' || (key & 63)::text, true), key::text collate "C") > 0
        then false
        else set_config('fencegate.rows_' || (key & 63)::text,
                        left(concat(key, ' ', current_setting('fencegate.rows_' || (key & 63)::text, true)), 2000),
                        true) is not null
    end;
