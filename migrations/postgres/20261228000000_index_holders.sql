-- The rule rests on this index. Postgres treats an update of a column of a unique index as a change of a key,
-- and only such a change conflicts with the `for key share` of fencegate.admits. So a hand-over conflicts,
-- and a renewal does not. A partial index would not count.
--
-- It also finds the held fences among a million free ones. The other collation keeps lookups by name alone on
-- the primary key: while the table has one row, the planner would as soon read this whole index.
create unique index current_token_holder on fencegate.current_token (holder, name collate "POSIX");

-- Finds the reservations that are not over. The expression is that of fencegate.reserved_until. The planner
-- uses no statistics of a partial index.
create index current_token_reserved
    on fencegate.current_token ((timezone('UTC', timezone('UTC', granted_at) + once))) where once is not null;
create statistics fencegate.current_token_reserved
    on (timezone('UTC', timezone('UTC', granted_at) + once)) from fencegate.current_token;

drop index fencegate.current_token_in_use;
analyze fencegate.current_token;
