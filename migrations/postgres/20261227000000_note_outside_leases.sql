-- Each transaction under a token keeps current_token from being changed until it ends, and all others would
-- wait behind this statement. So it waits for a moment only, and lets them pass before it tries again.
do $$
declare
    give_up timestamptz := clock_timestamp() + interval '1 min';
    present text := current_setting('lock_timeout');
begin
    loop
        begin
            perform set_config('lock_timeout', '200ms', true);
            -- All at once: a client that has one of them and waits for another would cause a deadlock later.
            if to_regclass('fencegate.fences') is not null then
                lock table fencegate.fences;
            end if;
            lock table fencegate.waiter, fencegate.current_token;
            perform set_config('lock_timeout', present, true);
            return;
        exception when lock_not_available then
            if clock_timestamp() > give_up then
                raise exception 'a transaction has used the table fencegate.current_token for a minute'
                    using errcode = 'lock_not_available',
                          hint = 'Migrate again after its end: see pg_stat_activity.';
            end if;
            perform pg_sleep(0.3);
        end;
    end loop;
end;
$$;

alter table fencegate.current_token
    -- The ttl of a lock in another service, if its holder named it. Then expires_at is set, too.
    -- The column ttl stays null, which programs read as "the lock is in another service".
    add column lock_ttl interval,
    -- Postgres parses these again for each statement. Only functions write the table, and they check names.
    drop constraint current_token_name_check,
    drop constraint current_token_number_check,
    drop constraint current_token_holder_check;

alter table fencegate.waiter
    -- How many waiters were ahead of this one when it came, the fence's number then, and its holder's start.
    add column first_ahead int,
    add column first_number bigint,
    add column held_since timestamptz,
    -- Of a client that waits for one of so many slots. Its `fence` is a fencegate.slot_queue.
    add column slots int;
