-- The functions of this folder that programs may call.
grant execute on function
    fencegate.protect(regclass, text, text, text, text, text),
    fencegate.protect(regclass, text, name, text, text),
    fencegate.protect(regclass, text, name, text, text, text),
    fencegate.unprotect(regclass),
    fencegate.lift_protection(regclass, text),
    fencegate.remember_protection(regclass, text, name, text, text[]),
    fencegate.remember_schema(name),
    fencegate.remember_exemption(name, name),
    fencegate.make_optional(regclass),
    fencegate.unfenced_tables(text, name),
    fencegate.is_exempt(regclass),
    fencegate.ancestors(regclass),
    fencegate.new_children(),
    fencegate.may_write(oid, oid),
    fencegate.protect_flags(text, name, text, text[]),
    fencegate.broken_protections(),
    fencegate.lost_protections(),
    fencegate.protections(),
    fencegate.protection_of(regclass),
    fencegate.tables_in_schema(regnamespace),
    fencegate.trigger_arguments(text, name, text),
    fencegate.partition_tree(regclass),
    fencegate.tables_under(oid),
    fencegate.is_fence_column(oid, name),
    fencegate.wanted_triggers(regclass, text, name, text, text[]),
    fencegate.own_triggers(regclass),
    fencegate.create_triggers(regclass, text, name, text, text[]),
    fencegate.present_protections(),
    fencegate.outdated_protections(),
    fencegate.copied_protections(),
    fencegate.inherits_trigger(regclass, name)
to public;
grant execute on procedure fencegate.renew_protections(interval) to public;
grant insert on fencegate.lift_request to public;
grant select on fencegate.lifted_protection, fencegate.optional_schema, fencegate.exempt_table to public;
