-- fencegate.end_run terminates a transaction that a run has left open. If that call is then rolled back, only
-- a sequence can tell its retry what has happened.
create sequence fencegate.last_open_write minvalue -9223372036854775808 owned by fencegate.latest_run.holder;

comment on sequence fencegate.last_open_write is
    'The key of the token of the last run that ended with an open transaction which had written.';
