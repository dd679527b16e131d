-- Returns whether this transaction has called fencegate.lift_protection for a table, or for one of which
-- it has become a partition since. The triggers call it only for a write that they would otherwise refuse.
create or replace function fencegate.is_lifted(relation oid) returns boolean
    language plpgsql volatile set enable_seqscan = off
as $$
begin
    perform from fencegate.lifted_protection l
      where l.at = now() and l.transaction = pg_current_xact_id_if_assigned()
        and l.relation = any (is_lifted.relation
                              || array(select a.relid::oid from pg_partition_ancestors(is_lifted.relation) a))
        -- The role could have lifted the new partition, too: see fencegate.lift_request.
        and (l.relation = is_lifted.relation
             or has_table_privilege(l.role, is_lifted.relation, 'trigger with grant option')
                and exists (select from pg_class c
                             where c.oid = is_lifted.relation and pg_has_role(l.role, c.relowner, 'usage')));
    if not found then
        return false;
    end if;
    -- In a protected schema, the owner needs the schema's token to disable a trigger, and so for this, too.
    -- That also keeps fencegate.check_schema_change from accepting a change of the lifted table's definition.
    perform fencegate.check_write(p.fence, null, false) from fencegate.protected_schema p
      where p.name = (pg_identify_object_as_address('pg_class'::regclass, relation, 0)).object_names[1];
    return true;
end;
$$;
