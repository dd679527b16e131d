"""Lets schemathesis send newline-delimited JSON: bodies of one line."""

import json

import schemathesis


@schemathesis.serializer("application/x-ndjson")
def one_line(_context, value):
    return json.dumps(value).encode()
