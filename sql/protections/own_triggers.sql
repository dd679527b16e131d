-- Returns fencegate's triggers on a table, without those that it inherits as a partition.
create or replace function fencegate.own_triggers(relation regclass) returns setof pg_catalog.pg_trigger
    language sql stable
begin atomic
    select * from pg_trigger t
     where t.tgrelid = relation and t.tgparentid = 0
       and t.tgfoid in ('fencegate.check_row()'::regprocedure, 'fencegate.check_rows()'::regprocedure,
                        'fencegate.check_statement()'::regprocedure);
end;
