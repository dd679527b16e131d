-- Returns whether this transaction has called fencegate.lift_protection for a table. The triggers call it
-- only for a write that they would otherwise refuse.
create or replace function fencegate.is_lifted(relation oid) returns boolean
    language plpgsql volatile set enable_seqscan = off
as $$
begin
    perform from fencegate.lifted_protection l
      where l.at = now() and l.transaction = pg_current_xact_id_if_assigned()
        and l.relation = is_lifted.relation;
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
