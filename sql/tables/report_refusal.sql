-- Stores a refusal of a protected table in report mode, which lets the write pass. Each statement of the client counts. Refusals within a second that have
-- everything in common share a row, unless another transaction is just writing it: it waits for no lock.
create or replace function fencegate.report_refusal(reason text, fence text, presented bigint, current bigint, relation text) returns void
    language plpgsql volatile
as $$
declare
    -- A value that is not the name of a fence can be long.
    shown text := fencegate.shorten(coalesce(fence, ''), 200);
    -- The program, too: many share a role.
    program text := session_user || coalesce(' (' || nullif(concat_ws(', ', nullif(current_setting('application_name'), ''), host(inet_client_addr())), '') || ')', '');
    key text := E'\n' || hashtextextended(concat_ws(E'\t', reason, shown, presented, relation) collate "C", 7412) || ' ';
    -- For each key, the last statement that was counted, and its row.
    reported text := coalesce(current_setting('fencegate.reported', true), '');
    entry text := case when strpos(reported, key) > 0 then split_part(substr(reported, strpos(reported, key) + 1), E'\n', 1) end;
    statement text := extract(epoch from statement_timestamp());
    place tid := split_part(entry, ' ', 3);
    new_id bigint;
begin
    if split_part(entry, ' ', 2) = statement or entry is null and length(reported) > 10000 or current_setting('transaction_read_only')::boolean then
        return;
    end if;
    if reason = 'stale' and (select o.name is not null from fencegate.other_fence(current_setting('fencegate.token')) o) then
        reason := 'other-fence';
    end if;
    -- Above read committed, the reports of other transactions could make this one fail.
    if place is null and current_setting('transaction_isolation') = 'read committed' then
        select r.ctid into place from fencegate.rejection r
         where r.fence = shown and r.id > (select max(newest.id) - 100 from fencegate.rejection newest) and r.at > clock_timestamp() - interval '1 second'
           and r.source = 'report' and r.reason = report_refusal.reason and r.relation = report_refusal.relation and r.client = program
           and r.presented is not distinct from report_refusal.presented
         limit 1 for update skip locked;
    end if;
    update fencegate.rejection r set count = r.count + 1 where r.ctid = place returning r.ctid into place;
    if not found then
        insert into fencegate.rejection as r (fence, reason, presented, current, late, source, client, relation)
        select shown, reason, presented, current,
               case when reason = 'stale'
                    then fencegate.lateness(shown, presented, current, clock_timestamp()) end,
               'report', program, relation
        returning r.id, r.ctid into new_id, place;
        if new_id % 256 = 0 then
            perform fencegate.prune_rejections();
        end if;
    end if;
    perform set_config('fencegate.reported', replace(reported, coalesce(E'\n' || entry || E'\n', ''), '') || key || statement || ' ' || place || E'\n', true);
end;
$$;
