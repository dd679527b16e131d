-- Returns the end of the names of a partitioned table's row triggers. Postgres copies these triggers to each
-- partition, and refuses to attach a table that has one of their names already. So each table needs its own.
--
-- A table keeps its suffix after a rename or a restore. A stored suffix may be a level in the partition
-- tree. A new suffix is a hash of the table's name, so that the same migrations give the same dump.
create or replace function fencegate.trigger_suffix(relation regclass) returns text
    language plpgsql stable set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
as $$
declare
    suffix text := (select min(substring(t.tgname from '^fencegate_row_[a-z]+(_\w+)$'))
                      from fencegate.own_triggers(relation) t);
    hash bytea := convert_to(relation::text, 'UTF8');
begin
    while suffix is null loop
        hash := sha256(hash);
        suffix := '_p' || left(encode(hash, 'hex'), 8);
        -- Another table may have had this name.
        if exists (select from pg_partitioned_table p, lateral (
                       select from pg_trigger t
                        where t.tgrelid = p.partrelid and right(t.tgname, 10) = suffix
                          and t.tgname between 'fencegate_row_a' and 'fencegate_row_z' offset 0) t) then
            suffix := null;
        end if;
    end loop;
    return suffix;
end;
$$;
