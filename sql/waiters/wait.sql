-- `create or replace` refuses to rename a parameter.
do $$ begin
    if exists (select from pg_proc p where p.pronamespace = 'fencegate'::regnamespace and 'patience' = any (p.proargnames)) then
        drop procedure fencegate.wait;
    end if;
end $$;

-- Waits for a fence, for scripts that have nothing but SQL. Returns its token, or null if another client still holds it after `timeout`.
-- A null timeout waits for as long as it takes.
-- It takes no nonce, so a retry waits for any lease that the first call has acquired.
-- It holds no lock between its attempts, and no snapshot for longer than a pause, so vacuum goes on.
--
--   call fencegate.wait('billing', '5 min');
create or replace procedure fencegate.wait(
    fence text, timeout interval, ttl interval default '30 s', label text default null, inout token text default null
)
    language plpgsql
as $$
declare
    give_up timestamptz := coalesce(clock_timestamp() + timeout, 'infinity');
    nonce uuid := gen_random_uuid();
    is_last boolean;
    pause interval;
begin
    loop
        is_last := clock_timestamp() >= give_up;
        select a.tokens[1], a.pause into token, pause from fencegate.acquire_many(array[fence], ttl, label, nonce, not is_last) a;
        commit;
        exit when token is not null or is_last;
        perform pg_sleep(extract(epoch from least(clock_timestamp() + pause, give_up) - clock_timestamp()));
    end loop;
end;
$$;
