-- For each write of a request, the key of the row that it inserted, as in a path. Null for other writes.
alter table fencegate.idempotency_key add column inserted_keys text[];
