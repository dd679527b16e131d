-- Copies the latest refusals of protected tables, before those of eight other tables replace them. A gateway
-- calls this every few seconds, and `fencegate run` when its job has ended. Most calls write nothing. The
-- refusals of the latest 1,000 tables are kept.
--
-- `run` passes its fence and the number of its token. If that lease was lost, the fence is added to each
-- refusal of a stale token since then. That is no proof that the write was the job's.
create or replace function fencegate.copy_table_refusal(fence text default null, number bigint default null)
    returns void
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set jit = off
    set lock_timeout = '1s'
as $$
declare
    refusal record;
    lost_at timestamptz;
begin
    if current_setting('transaction_read_only')::boolean then
        return;
    end if;
    for refusal in select * from fencegate.uncopied_refusal() with ordinality order by ordinality desc loop
        insert into fencegate.copied_refusal as c (table_hash, at, reason)
        values (refusal.table_hash, refusal.at, refusal.reason)
            on conflict (table_hash) do update
           set at = excluded.at, reason = excluded.reason, copied_at = excluded.copied_at, lost_fences = '{}'
         -- Another caller may have copied this refusal meanwhile, or a later one.
         where c.at <= excluded.at and (c.at, c.reason) <> (excluded.at, excluded.reason);
    end loop;
    if found then
        delete from fencegate.copied_refusal
         where table_hash in (select c.table_hash from fencegate.copied_refusal c
                               order by c.at desc, c.copied_at desc offset 1000);
    end if;
    if fence is null then
        return;
    end if;
    perform fencegate.require_lease_privilege();
    select coalesce(e.taken_over_at, e.ended_at) into lost_at
      from fencegate.ended_lease e
     where e.fence = copy_table_refusal.fence collate "C" and e.number = copy_table_refusal.number
       and (e.outcome in ('expired', 'forced') or e.taken_over_at is not null);
    if found then
        update fencegate.copied_refusal c set lost_fences = c.lost_fences || fence
         -- `at` has whole seconds, so the time of the copy rules out more.
         where c.at >= date_trunc('second', lost_at) and c.copied_at >= lost_at
           and c.reason = 'stale' and fence <> all (c.lost_fences);
    end if;
end;
$$;
