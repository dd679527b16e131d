-- Like fencegate.try_lock_token, but waits. Raises lock_not_available after the caller's lock_timeout.
create or replace function fencegate.lock_token(holder bytea) returns void
    language plpgsql volatile
as $$
declare
    give_up timestamptz := clock_timestamp() + current_setting('lock_timeout')::interval;
begin
    perform pg_advisory_xact_lock(fencegate.token_lock(holder));
    while not fencegate.try_lock_token(holder) loop
        if clock_timestamp() > give_up then
            raise lock_not_available;
        end if;
        perform pg_sleep(0.005);
    end loop;
end;
$$;
