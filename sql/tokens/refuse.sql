-- Raises the refusal of a write. One SQLSTATE for each reason:
--   ZF001 stale, ZF002 not-renewed, ZF003 missing or no-fence, ZF004 malformed token or name, ZF005 not in a transaction, ZF006 truncate.
-- A table in optional mode has no fence to name. It has the reasons unknown (ZF001) and required (ZF003).
create or replace function fencegate.refuse(reason text, fence text, tokens text, current bigint, relation text) returns void
    language plpgsql volatile
as $$
declare
    number text := split_part(tokens, '-', 1);
    other text;
    code text;
    cause text;
    advice text;
    other_database constant text :=
        'connect your client, or `fencegate run` with DATABASE_URL, to this database.';
begin
    case reason
    when 'stale' then
        code := 'ZF001';
        -- The program may have the token of another fence.
        select o.number, o.name into number, other from fencegate.other_fence(tokens) o;
        if other is not null then
            cause := format('fence "%s": token %s belongs to another fence, "%s"', fence, number, other);
            advice := 'Write each row under its own fence. A job for many fences takes one at a time. '
                'If one transaction needs both, acquire this fence, too.';
        elsif number = current::text and exists (select from fencegate.current_token t where t.name = fence collate "C" and t.holder is not null) then
            cause := format('fence "%s": this is not the current token, although its number, %s, is the same', fence, number);
            advice := 'Pass the token exactly as it was granted. After a restore or a failover, acquire the fence again.';
        elsif number::numeric > current then
            cause := format('fence "%s": token %s is from another database, the newest one here is %s', fence, number, current);
            advice := 'After a restore or a failover, acquire the fence again. Otherwise ' || other_database;
        else
            cause := format('fence "%s": token %s is stale, ', fence, number) || case
                when current is null or current = 0 then 'no token was ever granted'
                when current::text = number then 'its lease was released'
                else 'the current token is ' || current end;
            advice := 'Roll back and acquire the fence again.' || case when number::numeric < current
                then ' If you still hold the lock, it is in another database: ' || other_database else '' end;
        end if;
    when 'unknown' then
        code := 'ZF001';
        if fencegate.is_token(tokens) then
            cause := format('token %s is stale, or from another database', number);
            advice := 'Roll back and acquire the fence again. If you hold no lock, this process may have '
                      'inherited the token in PGOPTIONS: see docs/guide/unchanged-job.md.';
        -- The session has only fencegate.login_hashes.
        elsif tokens = '' then
            cause := 'the token of `fencegate run` is stale, or from another database';
            advice := 'Start the job again. If you hold no lock, this process may have inherited the '
                      'token in PGAPPNAME: see docs/guide/unchanged-job.md.';
        else
            cause := 'the setting fencegate.token is not a valid token';
            advice := 'Pass the token exactly as it was granted.';
        end if;
    when 'required' then
        code := 'ZF003';
        cause := 'this transaction has no token, and its setting fencegate.token requires one';
        advice := 'Write under your client''s lock, or start the program with `fencegate run`. If you have, '
                  'a driver or a pooler may have dropped PGOPTIONS: see docs/operations/troubleshooting.md.';
    when 'not-renewed' then
        code := 'ZF002';
        cause := format('fence "%s": the database server was restarted, or `vacuum full` ran, and the lease of token %s has not been renewed since',
                        fence, number);
        advice := 'Roll back, renew the lease, and try again. If it cannot be renewed, acquire the fence again.';
    when 'missing' then
        code := 'ZF003';
        cause := format('fence "%s": this transaction has no token', fence)
            || case when current_setting('fencegate.token', true) not in ('', 'required')
                    then ', because its setting fencegate.token is not a valid token' else '' end;
        advice := format('Write under your client''s lock, or start the program with `fencegate run %s -- ...`. ',
                         case when fence ~ '^[\w.:@%+-]+$' then fence else '''' || replace(fence, '''', '''\''''') || '''' end)
            -- Without a relation, the fence is that of a protected schema, which cannot be lifted.
            || case when relation is null then '' else
                'To change rows in a migration or a test, call fencegate.lift_protection for the table '
                'in the same transaction. ' end
            || 'For other causes, see docs/operations/troubleshooting.md.';
    when 'no-fence' then
        code := 'ZF003';
        cause := case when fence is null then 'the row names no fence'
                      else format('"%s" in this row is not the name of a fence',
                                  fencegate.shorten(fence, 200)) end;
        advice := 'Give the column that names the fence a value of 1 to 200 bytes without slashes and control characters.';
    when 'truncate' then
        code := 'ZF006';
        cause := 'truncate removes the rows of every fence';
        advice := 'Delete the rows of the fences that you hold.';
    end case;
    if relation is not null then
        perform fencegate.record_table_refusal(relation, case when other is null then code else '0' end);
    end if;
    raise exception using errcode = code, hint = advice,
        message = coalesce('write to ' || relation || ' refused: ', '') || cause;
end;
$$;
