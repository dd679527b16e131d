-- code_version gets arguments, with which it does the work of the other two. Only the gateway calls them.
drop function if exists fencegate.code_version(oid), fencegate.has_definition(oid[], oid[], oid[], bigint),
                        fencegate.was_planned_with(oid[], oid[], oid[], bigint);
