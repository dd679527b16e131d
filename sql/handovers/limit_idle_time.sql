-- Has the server end this session if it stays idle in its transaction for longer: a client that stalls there keeps others waiting.
create or replace function fencegate.limit_idle_time(longest text) returns void
    language plpgsql volatile
as $$
declare
    present text := current_setting('idle_in_transaction_session_timeout');
begin
    if present = '0' or present::interval > longest::interval then
        present := set_config('idle_in_transaction_session_timeout', longest, true);
    end if;
end;
$$;
