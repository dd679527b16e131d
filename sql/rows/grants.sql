-- The functions of this folder run with the rights of their caller.
grant execute on function
    fencegate.catalog_version(oid[], oid[], oid[]),
    fencegate.claim_idempotency_key(bytea),
    fencegate.code_version(oid, oid[], oid[]),
    fencegate.custom_setting_names(),
    fencegate.definition_hash(oid[], oid[], oid[]),
    fencegate.enter_batch(text[], text[], text[]),
    fencegate.is_same_json(json, json),
    fencegate.key_text(anyelement),
    fencegate.planned_code_version(oid),
    fencegate.reject_request(text, text[]),
    fencegate.reset_session(boolean),
    fencegate.row_json(anyelement),
    fencegate.row_version(text),
    fencegate.save_session(boolean),
    fencegate.session_setting_names(boolean),
    fencegate.setting_names_in(text, text),
    fencegate.stored_answer(bytea),
    fencegate.table_code(oid),
    fencegate.type_parts(oid[]),
    fencegate.value_in_utc(text, anyelement)
to public;
