-- Advises a member of a group that shares `total` fences. The members are the holders of a semaphore's slots,
-- and `slot` is the caller's, such as `billing.slot-2`.
--
-- `quota` is how many fences the caller should hold. In a steady group, the quotas add up to `total`, and
-- differ by at most one. The oldest members get the larger ones, so that a join or an exit moves as few
-- fences as possible. The quota is null while the slot is not held, or has not been renewed in time.
--
-- The others leave no room for a member that is not steady. It still has a quota, and can take free fences:
--
-- - A *new* member does not count for older ones during the first half of its ttl, or at most 15 seconds.
-- - A *late* member has not renewed for half its ttl. So a worker that keeps crashing counts at most once.
-- - A member that cannot work passes `sits_out` in each call. It counts only for others that sit out, so
--   that the group stays even if all do.
--
-- A member below its quota calls again, with the number of fences that it has in `held`, and the names of the
-- others in `candidates`. `free` then has as many free candidates as the member lacks, if there are so many.
-- Beyond an even part, for which new members count, it gets only an eighth of them in each call. Otherwise
-- the last old member of a rolling deploy would take nearly all fences.
--
-- The function writes only a change of `sits_out`. Its result is advice: the leases decide who may write.
create or replace function fencegate.share(
    slot text, total int, held int default 0, candidates text[] default '{}', sits_out boolean default false,
    out quota int, out free text[]
)
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
    set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
as $$
declare
    prefix text := substring(slot from '^(.+\.slot-)[1-9][0-9]*$');
    now timestamptz := clock_timestamp();
    even_part int;
begin
    if pg_is_in_recovery() then
        perform fencegate.refuse_standby();
    elsif prefix is null then
        raise exception 'slot must be the name of a slot, such as billing.slot-1, not %', quote_nullable(slot)
            using errcode = 'invalid_parameter_value';
    elsif (total >= 0 and held >= 0) is not true then
        raise exception 'total and held must not be negative or null'
            using errcode = 'invalid_parameter_value';
    end if;

    sits_out := sits_out is true;
    perform from fencegate.current_token t
      where t.name = slot collate "C" and t.holder is not null
        and (t.sits_out_under is not distinct from t.number) <> sits_out;
    if found then
        perform fencegate.require_lease_privilege();
        -- If the row is locked, the next call sets the mark.
        update fencegate.current_token t set sits_out_under = case when sits_out then t.number end
         where t.name = (select s.name from fencegate.current_token s where s.name = slot collate "C"
                            for no key update skip locked);
    end if;

    with slot_holder as (
        select t.name, t.granted_at, t.name = slot as is_caller,
               t.granted_at > now - least(coalesce(t.ttl, t.lock_ttl) / 2, '15 s') as is_new,
               t.expires_at < now + coalesce(t.ttl, t.lock_ttl) / 2 as is_late,
               t.sits_out_under is not distinct from t.number as is_sitting_out
          from fencegate.current_token t
         -- After a restart of Postgres, fencegate.is_held alone would revive the dead members of etcd.
         where fencegate.is_slot(t.name, prefix) and fencegate.is_held(t) and t.expires_at > now
    ), member as materialized (
        select h.is_caller, h.is_new, row_number() over (order by h.granted_at, h.name) as position
          from slot_holder h
         where h.is_caller or not h.is_late and (sits_out or not h.is_sitting_out)
    )
    select (total + count(*) filter (where m.position > caller.position and not m.is_new))
               / count(*) filter (where m.position <= caller.position or not m.is_new),
           ceil(total::numeric / count(*))
      into quota, even_part
      from member caller cross join member m
     where caller.is_caller
     group by caller.position;

    -- In random order, so that two members seldom ask for the same fence. Nor can a fence that only looks
    -- free, such as one that etcdctl has locked, hide the others.
    free := array(
        select c.name
          from (select n from unnest(candidates) n where n is not null group by n order by random()) c(name)
          left join lateral (select fencegate.is_held(t) or fencegate.is_reserved(t, null) as is_taken
                               from fencegate.current_token t
                              where t.name = c.name collate "C" offset 0) f on true
         where f.is_taken is not true
         limit greatest(least(quota, even_part) - held, ceil((quota - held) / 8.0), 0));
end;
$$;
