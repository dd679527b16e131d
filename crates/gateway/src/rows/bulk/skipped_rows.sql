-- Returns a row if the table $1 has a row-level `before insert` trigger. The row names a column that this
-- role may update. It has null instead if any update of the table may fail: a statement-level `before update`
-- trigger usually forbids updates, and so does publishing a table without a replica identity.
with family (oid) as (
    select $1::regclass union select relid from pg_partition_tree($1::regclass)
), own_trigger as (
    -- The bits of tgtype are 1 for each row, 2 before, 4 insert, and 16 update.
    select tgrelid, tgtype from pg_trigger
     where tgrelid in (table family) and tgenabled <> 'D' and not starts_with(tgname, 'fencegate_')
)
select (select quote_ident(a.attname) from pg_attribute a
         where a.attrelid = $1::regclass and a.attnum > 0 and not a.attisdropped
           and has_column_privilege(a.attrelid, a.attnum, 'update')
           and not exists (select from own_trigger where tgrelid = a.attrelid and tgtype & 19 = 18)
           and not exists (select from pg_class where oid in (table family) and relreplident = 'n')
         -- Prefer a column outside the unique indexes. Otherwise the row's lock would also block the checks
         -- of foreign keys.
         order by exists (select from pg_index i
                           where i.indrelid = a.attrelid and i.indisunique and a.attnum = any (i.indkey))
         limit 1)
 where exists (select from own_trigger where tgtype & 7 = 7)
