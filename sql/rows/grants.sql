-- The functions of this folder run with the rights of their caller.
grant execute on function
    fencegate.claim_idempotency_key(bytea),
    fencegate.is_same_json(json, json),
    fencegate.key_text(anyelement),
    fencegate.reached_source(text, oid),
    fencegate.reject_request(text, text[]),
    fencegate.row_json(anyelement),
    fencegate.row_version(text),
    fencegate.stored_answer(bytea),
    fencegate.value_in_utc(text, anyelement)
to public;
