-- The work of fencegate.acquire_many. `writers`: for fencegate.end_own_sessions.
create or replace function fencegate.acquire_many_as_owner(
    fences text[], ttl interval, label text, nonce uuid, waits boolean, over bigint,
    out tokens text[], out pause interval, out writers text
)
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
as $$
declare
    wanted text;
    request uuid;
    token text;
    acquired jsonb := '{}';
    joined timestamptz;
    ahead bigint;
begin
    if coalesce(array_ndims(fences), 0) <> 1 or array_position(fences, null) is not null then
        raise exception 'fences is not a list of names' using errcode = 'invalid_parameter_value';
    end if;
    begin
        -- In the same order for every client: requests for the same fences wait for each other's rows.
        for wanted in select distinct f collate "C" from unnest(fences) f order by 1 loop
            -- With the nonce itself, several fences would have the same token.
            request := case cardinality(fences) when 1 then nonce
                else encode(substr(sha256(uuid_send(nonce) || convert_to(wanted, 'UTF8')), 1, 16), 'hex')::uuid end;
            joined := (select w.since from fencegate.waiter w where w.fence = wanted and w.nonce = acquire_many_as_owner.nonce);
            ahead := (select count(*) from fencegate.waiter w
                       where w.fence = wanted and w.nonce <> acquire_many_as_owner.nonce and w.expires_at > clock_timestamp()
                         and (joined is null or (w.since, w.nonce) < (joined, acquire_many_as_owner.nonce)));
            -- A client whose answer was lost has the fence already.
            token := case when ahead = 0 or exists (
                    select from fencegate.current_token t
                     where t.name = wanted and t.expires_at > clock_timestamp()
                       and t.holder = fencegate.token_hash(fencegate.make_token(t.number, request, t.server_run)))
                then fencegate.acquire_as_owner(wanted, ttl, label, request, over, null) end;
            if token is null then
                exit when acquired = '{}';
                -- Gives the others back.
                raise exception using errcode = 'lock_not_available';
            end if;
            acquired := acquired || jsonb_build_object(wanted, token);
        end loop;
    exception when lock_not_available then
        -- The last holder's transaction may still be open, too.
        get stacked diagnostics writers = pg_exception_detail;
        token := null;
    end;
    if token is not null then
        tokens := array(select acquired ->> f from unnest(fences) with ordinality a(f, n) order by n);
        delete from fencegate.waiter w
         where w.fence = any (fences) and (w.nonce = acquire_many_as_owner.nonce or w.expires_at < clock_timestamp() - interval '1 min');
    elsif waits then
        -- The first one looks often. Behind it there is more time, and so there is for a lock that is held for long.
        pause := least((0.01 + 0.04 * random()) * (ahead + 1) * greatest(1, extract(epoch from clock_timestamp() - joined) / 10), 2) * interval '1 s';
        insert into fencegate.waiter as w (fence, nonce, expires_at) values (wanted, nonce, clock_timestamp() + pause + interval '1 s')
            on conflict on constraint waiter_pkey do update set expires_at = excluded.expires_at
            where w.expires_at < excluded.expires_at - interval '0.5 s';
    else
        delete from fencegate.waiter w where w.fence = any (fences) and w.nonce = acquire_many_as_owner.nonce;
    end if;
end;
$$;

-- Acquires several fences, or one: all or none, so that two clients cannot wait for each other. Returns their tokens in the same order. While
-- another client holds one of them, `tokens` is null: call again after `pause`, with the same nonce.
--
-- Waiters get a fence in the order in which they came. A client has a place in the queue of the fence that it could not get, until it fails to
-- call again. Pass `waits => false` to ask only once, and with the last call before giving up.
--
-- With `over`, a single fence has to have this number still: see fencegate.acquire.
create or replace function fencegate.acquire_many(
    fences text[], ttl interval default '30 s', label text default null, nonce uuid default gen_random_uuid(), waits boolean default true,
    over bigint default null, out tokens text[], out pause interval
)
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
declare
    writers text;
begin
    loop
        select a.tokens, a.pause, a.writers into tokens, pause, writers
          from fencegate.acquire_many_as_owner(fences, ttl, label, nonce, waits, over) a;
        -- The next call finds the fence free.
        exit when fencegate.end_own_sessions(writers) is not true or waits;
    end loop;
end;
$$;
