-- fencegate.admits for the tokens of a batch, with the same two steps. For each SHA-256 hash, returns the fence
-- under which its token may write, or null.
--
-- A batch also writes for other fences, so it never waits: a token that is being replaced gets null. Above read
-- committed, the snapshot may be older than the locks, so all tokens get null.
create or replace function fencegate.admitted_fences(hashes bytea[]) returns text[]
    language plpgsql volatile set enable_seqscan = off set plan_cache_mode = force_generic_plan
as $$
declare
    run constant text := fencegate.server_run();
    is_read_committed constant boolean := current_setting('transaction_isolation') like 'read %';
    locked bytea[];
    setting text;
begin
    locked := array(
        select case when is_read_committed and pg_try_advisory_xact_lock_shared(fencegate.token_lock(hash))
                    then hash end
          from unnest(hashes) hash);
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        setting := set_config('synchronous_commit', 'on', true);
    end if;
    return array(select (select t.name from fencegate.current_token t
                          where t.holder = hash and t.server_run = run limit 1)
                   from unnest(locked) hash);
end;
$$;
