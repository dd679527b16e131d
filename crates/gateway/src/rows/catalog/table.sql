-- Describes the relation $1, without locking it. $1 is tried as an SQL name first, and then as the exact
-- spelling. $4 is `LOCAL_NAME_PATTERN`, and $5 has the names of the other tables that the gateway writes.
with recursive named (name, is_other, oid) as (
    select name, place > 1, coalesce(
               case when name ~ $4 then to_regclass(name) end,
               to_regclass((select string_agg(quote_ident(part), '.' order by place)
                              from unnest(string_to_array(name, '.')) with ordinality as s (part, place))))
      from unnest(array[$1] || $5::text[]) with ordinality as n (name, place)
     -- The lookup fails in a schema that the role may not use, which must not stop the other tables.
     -- With the array, Postgres reads the schemas once, and not once for each table.
     where place = 1 or not lower(replace(name, '"', '')) ^@ any (array(
               select lower(s.nspname) || '.' from pg_namespace s
                where not has_schema_privilege(s.oid, 'usage')))
), relation as (
    select c.*, n.nspname from pg_class c join pg_namespace n on n.oid = c.relnamespace
     where c.oid = (select oid from named where not is_other)
), family (oid) as (
    select oid from relation
     union
    select i.inhrelid from family join pg_inherits i on i.inhparent = family.oid
), sharing_rows (oid) as (
    -- The array hides the estimated size of `family` from the planner. If any table has hundreds of
    -- partitions, this second recursion would otherwise raise the cost so far that JIT compiles the query.
    select unnest(array(table family))
     union
    select i.inhparent from sharing_rows join pg_inherits i on i.inhrelid = sharing_rows.oid
), scanned (oid) as (
    select oid from relation
     union
    -- Without the test for children, each partition would scan all of pg_inherits.
    select unnest(array(select i.inhrelid from pg_inherits i
                         where i.inhparent = scanned.oid
                           and (select c.relhassubclass from pg_class c where c.oid = scanned.oid))
                  || array(select d.refobjid
                             from pg_rewrite r
                             join pg_depend d on (d.classid, d.objid) = ('pg_rewrite'::regclass, r.oid)
                            where r.ev_class = scanned.oid and d.refclassid = 'pg_class'::regclass))
      from scanned
), own_trigger as (
    select t.* from pg_trigger t
     where t.tgrelid = any (array(select oid from family)) and not starts_with(t.tgname, 'fencegate_')
), attribute as (
    select a.* from relation c join pg_attribute a on a.attrelid = c.oid
     where a.attnum > 0 and not a.attisdropped
), nullable (attnum) as (
    -- `not null` does not apply to the rows of a child table or a foreign table. While it is `not valid`, it
    -- does not apply to old rows either.
    select a.attnum from attribute a, relation c
     where not a.attnotnull or c.relkind = 'r' and c.relhassubclass
        or exists (select from pg_foreign_table f where f.ftrelid = any (array(table family)))
        or a.attnum in (select k.conkey[1] from pg_constraint k
                         where k.conrelid = (select oid from relation) and k.contype = 'n' and not k.convalidated)
), needed (attnum) as (
    -- The columns whose omission can make an insert fail, although the existing row is valid.
    select a.attnum from attribute a join pg_type t on t.oid = a.atttypid
     where a.attgenerated = '' and a.attidentity = ''
       and (row_security_active(a.attrelid)
            or exists (select from attribute g where g.attgenerated <> '')
            or not a.atthasdef and t.typdefault is null and (a.attnotnull or t.typtype = 'd')
            or exists (select from pg_constraint k
                        where k.conrelid = a.attrelid and k.contype = 'c' and a.attnum = any (k.conkey)
                          and (cardinality(k.conkey) > 1 or not a.atthasdef)))
), generated (name, input) as (
    -- Before Postgres 15, the column has these dependencies, and not its expression.
    select a.attname, input.attname
      from attribute a
      join pg_attrdef e on (e.adrelid, e.adnum) = (a.attrelid, a.attnum)
      join pg_depend d on (d.refclassid, d.refobjid) = ('pg_class'::regclass, a.attrelid)
                      and (d.classid, d.objid, d.objsubid) in (('pg_attrdef'::regclass, e.oid, 0),
                                                               ('pg_class'::regclass, a.attrelid, a.attnum))
      join attribute input on input.attnum = d.refobjsubid and input.attnum <> a.attnum
     where a.attgenerated <> ''
), watched (name) as (
    select a.attname from own_trigger t join pg_attribute a on a.attrelid = t.tgrelid and a.attnum = any (t.tgattr)
), stamped (name) as (
    -- The columns that a `before update` trigger may set, if updates are plain. Such a trigger names them in its
    -- source, or in its only argument.
    select a.attname from pg_trigger t join pg_proc p on p.oid = t.tgfoid, attribute a
     where t.tgrelid = (select oid from relation) and t.tgtype & 19 = 19
       and p.pronamespace <> 'fencegate'::regnamespace
       and (lower(a.attname) = any (regexp_split_to_array(lower(p.prosrc collate "C"), '[^[:alnum:]_]+')::name[])
            or t.tgargs = convert_to(a.attname, getdatabaseencoding()) || decode('00', 'hex'))
), foreign_key as (
    -- Those that refer to the table. No index finds them, but each has a trigger here.
    select k.conrelid, k.confkey from own_trigger t,
           lateral (select * from pg_constraint k where k.oid = t.tgconstraint offset 0) k
     where k.confrelid = t.tgrelid and t.tgrelid = (select oid from relation)
), code as (
    select t.* from relation c, fencegate.table_code(c.oid) t
), root_type (oid) as (
    select atttypid from attribute
), dependency (relations, functions) as (
    -- The sequences are those of identity columns.
    select array(select oid from relation)
           || array(table sharing_rows union table scanned
                    union select d.objid from pg_depend d
                           where d.refclassid = 'pg_class'::regclass and d.refobjid = (select oid from relation)
                             and d.classid = 'pg_class'::regclass and d.deptype = 'i'),
           coalesce((select functions from code), '{}')
), description as (
    select json_build_object(
        'identifier', format('%I.%I', c.nspname, c.relname),
        'schema', c.nspname,
        'kind', c.relkind,
        'is_internal', c.nspname in ('fencegate', 'pg_catalog'),
        'shares_rows_with', (select min(name) from named where is_other and oid in (table sharing_rows)),
        'partition_root', pg_partition_root(c.oid)::int8,
        'fence', rtrim(p.fence, '/'),  -- See fencegate.stored_fence.
        'fence_column', p.fence_column,
        'is_optional', p.mode = 'optional' is true,
        'may_select', has_any_column_privilege(c.oid, 'select'),
        'may_insert', has_table_privilege(c.oid, 'insert'),
        'may_update', has_any_column_privilege(c.oid, 'update'),
        'has_row_security', row_security_active(c.oid),
        'has_citus', exists (select from pg_extension e where e.extname = 'citus'),
        -- Counts all triggers except row-level `before` triggers (bits 1 and 2). Of the internal triggers,
        -- only those of foreign keys that change rows count.
        'has_late_effects', c.relhasrules or (c.relkind = 'r' and c.relhassubclass)
            or exists (select from own_trigger t
                        where t.tgtype & 3 <> 3
                          and (not t.tgisinternal
                               or t.tgfoid in ('"RI_FKey_cascade_upd"'::regproc, '"RI_FKey_setnull_upd"'::regproc,
                                               '"RI_FKey_setdefault_upd"'::regproc))),
        -- Counts all triggers except those that only check a constraint.
        'has_side_effects', c.relhasrules or exists (
            select from own_trigger t
             where not t.tgisinternal or t.tgfoid::regproc::text ~ '^"RI_FKey_(cascade|setnull|setdefault)_'),
        'has_plain_reads', (select has_plain_reads from code),
        'has_plain_writes', (select has_plain_writes from code),
        'plain_commands', (select plain_commands from code),
        -- A batch would lock all partitions. Postgres checks a deferrable constraint and a foreign key after
        -- the statement, so one write could make up for another that fails by itself.
        'allows_batches', c.relkind = 'r' and not c.relhassubclass and not c.relispartition
            and not exists (select from pg_index i where i.indrelid = c.oid and not i.indimmediate)
            and not exists (select from foreign_key k where k.conrelid = c.oid)
            and current_setting('default_transaction_isolation') like 'read %',
        -- Only a single unconditional `do instead` with `returning` works. The event 1 is `select`.
        'blocking_rules', array(
            select quote_ident(r.rulename) from pg_rewrite r
             where r.ev_class = c.oid and r.ev_type <> '1' and r.ev_enabled in ('O', 'A')
               and not (r.is_instead and r.ev_qual::text = '<>' and r.ev_action::text ~ ':returningList [(]')
             order by 1),
        'has_children', c.relkind = 'r' and c.relhassubclass,
        'relations', (select count(*) from scanned),
        'unique_indexes', array(
            select json_build_object(
                       'oid', i.indexrelid::int8,
                       'identifier', (select quote_ident(relname) from pg_class where oid = i.indexrelid),
                       'columns', array(select attname from attribute
                                         where attnum = any (i.indkey[0:i.indnkeyatts - 1])),
                       'kind', case when i.indisexclusion then 'temporal'
                                    when not i.indimmediate then 'deferrable'
                                    when i.indpred is not null then 'partial' else 'plain' end)
              from pg_index i
             where i.indrelid = c.oid and i.indisunique and i.indisvalid and i.indexprs is null
             order by i.indexrelid),
        'key', array(select a.attname
                       from pg_constraint k, unnest(k.conkey) with ordinality as u (number, place), attribute a
                      where k.conrelid = c.oid and k.contype = 'p' and a.attnum = u.number
                      order by u.place),
        'columns', (select coalesce(json_object_agg(a.attname, json_build_object(
                               'identifier', quote_ident(a.attname), 'type_oid', a.atttypid::int8,
                               'modifier', a.atttypmod, 'declared_type', format_type(a.atttypid, a.atttypmod),
                               'is_generated', a.attgenerated <> '',
                               'is_identity', a.attidentity <> '', 'is_always_identity', a.attidentity = 'a',
                               'is_nullable', a.attnum in (table nullable), 'is_needed', a.attnum in (table needed),
                               'generated_from', array(select input from generated where name = a.attname order by 1),
                               'has_default', a.attgenerated = '' and (a.atthasdef or (
                                   select t.typdefault is not null from pg_type t where t.oid = a.atttypid)),
                               'is_referenced', a.attnum in (select unnest(confkey) from foreign_key),
                               'is_stamped', a.attname in (table stamped),
                               'has_update_trigger', a.attname in (table watched),
                               'has_private_sequence', case when a.attidentity = 'd' then has_sequence_privilege(
                                   pg_get_serial_sequence(c.oid::regclass::text, a.attname), 'usage, update')
                                   is not true else false end,
                               'can_name_fence', fencegate.is_fence_column(c.oid, a.attname))), '{}')
                      from attribute a)) as json
      from relation c
      left join lateral (select * from fencegate.protections() p
                          where (p.schema_name, p.table_name) = (c.nspname, c.relname) offset 0) p on true
)
