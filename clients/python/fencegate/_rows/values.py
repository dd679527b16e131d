"""The values of rows as JSON. The module `json` alone would round a `numeric` to a float."""

import datetime
import json
import uuid
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

# Escapes would be stored in a `json` column, and make text up to three times as long.
_dump = json.JSONEncoder(ensure_ascii=False).encode


def parse(content: bytes) -> Any:
    # `int` rejects a text of more than 4,300 digits, which a `numeric` can have.
    return json.loads(content, parse_float=Decimal, parse_int=lambda digits: int(Decimal(digits)))


def to_json(value: object) -> str:
    if value is None or isinstance(value, str | bool):
        return _dump(value)
    if isinstance(value, Mapping):
        members = (f"{_dump(to_text(name))}:{to_json(item)}" for name, item in value.items())
        return "{" + ",".join(members) + "}"
    if isinstance(value, list | tuple):
        return "[" + ",".join(map(to_json, value)) + "]"
    if isinstance(value, int | float | Decimal) and Decimal(value).is_finite():
        return to_text(value)
    return _dump(to_text(value))


def to_text(value: object) -> str:
    """Returns the value as one would type it in psql."""
    match value:
        case str():
            return value
        case bool() | float():
            return json.dumps(value)
        case int() | Decimal():
            return format(Decimal(value), "f")
        case datetime.date() | datetime.time():
            return value.isoformat()
        case uuid.UUID():
            return str(value)
        case bytes() | bytearray() | memoryview():
            return "\\x" + value.hex()
    raise TypeError(f"{type(value).__name__} cannot be sent as a key or a value: pass a string or a number")
