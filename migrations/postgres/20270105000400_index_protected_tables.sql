-- Protecting a table looks for its row under an earlier name.
create index if not exists protected_table_relation on fencegate.protected_table (relation);
