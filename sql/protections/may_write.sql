-- Returns whether a role may change the rows of a table, or of one of its columns.
create or replace function fencegate.may_write(role oid, relation oid) returns boolean
    language sql stable
    return has_table_privilege(role, relation, 'delete, truncate')
        or has_any_column_privilege(role, relation, 'insert, update');
