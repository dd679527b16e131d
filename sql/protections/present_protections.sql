-- Lists the tables that have fencegate's triggers, without their partitions, and the arguments of these.
-- It reads the triggers, because fencegate.protected_table does not know detached partitions.
-- Beside a `fence_column`, `fence` is that column's prefix.
--
-- It has no `set` clause, so that Postgres inlines it, and reads the triggers of only the wanted table.
create or replace function fencegate.present_protections()
    returns table (relation regclass, fence text, fence_column name, mode text, operations text[])
    language sql stable
begin atomic
    select s.tgrelid::regclass, case a.arguments[1] when 'fence' then a.arguments[2] else a.arguments[4] end,
           case a.arguments[1] when 'fence_column' then a.arguments[2]::name end, a.arguments[3],
           -- The bits of pg_trigger.tgtype. fencegate_partition had one more.
           array(select e.name from (values ('insert', 4), ('update', 16), ('delete', 8)) e (name, bit)
                  where exists (select from fencegate.own_triggers(s.tgrelid) t
                                 where t.tgtype & e.bit > 0 and t.tgname <> 'fencegate_partition'))
      from pg_trigger s
     cross join lateral (
          -- A zero byte ends each argument.
          select array_agg(convert_from(decode(m.hex[1], 'hex'), current_setting('server_encoding'))
                           order by m.n)
            from regexp_matches(encode(s.tgargs, 'hex'), '((?:[1-9a-f].|0[1-9a-f])*)00', 'g')
                 with ordinality m (hex, n)) a (arguments)
     where s.tgname = 'fencegate_statement' and s.tgfoid = 'fencegate.check_statement()'::regprocedure
       and not exists (select from pg_partition_ancestors(s.tgrelid) p
                         join pg_trigger t on t.tgrelid = p.relid
                        where p.relid <> s.tgrelid and t.tgname = 'fencegate_statement');
end;
