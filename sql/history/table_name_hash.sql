-- Returns a hash of up to eight digits for the qualified name of a table, whether or not it is quoted. An OID
-- would be as short, but after a restore it could belong to another table.
create or replace function fencegate.table_name_hash(relation text) returns bigint
    language sql immutable parallel safe
    return abs(hashtextextended(replace(relation collate "C", '"', ''), 7413) % 100000000);
