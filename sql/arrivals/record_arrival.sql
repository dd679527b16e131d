-- Records that a write has carried the tokens of this session. Until that has happened for a fence,
-- `fencegate run` gives its command the setting fencegate.arrival = pending, which makes the triggers call
-- this function. The setting then changes, so a session calls it once. A rollback undoes both changes.
create or replace function fencegate.record_arrival() returns void
    language plpgsql volatile set enable_seqscan = off
as $$
declare
    fence text;
begin
    if current_setting('transaction_read_only') = 'on' then
        return;
    end if;
    for fence in
        select fencegate.fence_of_token(h.hash)
          from (select fencegate.token_hash(t)
                  from string_to_table(current_setting('fencegate.token', true), ' ') t
                union
                select unnest(fencegate.login_hashes())) h (hash)
    loop
        continue when fence is null;
        -- In a serializable transaction, this read could cause 40001. fencegate.watch_job deletes duplicates.
        if current_setting('transaction_isolation') <> 'serializable' then
            continue when fencegate.has_arrived(fence);
        end if;
        insert into fencegate.token_arrival (fence) values (fence);
    end loop;
    perform set_config('fencegate.arrival', 'recorded', false);
end;
$$;
