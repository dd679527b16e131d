-- The functions of this folder run with the rights of their caller, and read no table.
grant execute on function
    fencegate.is_same_json(json, json),
    fencegate.key_text(anyelement),
    fencegate.reject_request(text, text[]),
    fencegate.row_json(anyelement),
    fencegate.row_version(text),
    fencegate.value_in_utc(text, anyelement)
to public;
