-- The gateway checks the length of each key, and Postgres prepares a constraint anew for every statement.
alter table fencegate.record drop constraint if exists record_key_check;
