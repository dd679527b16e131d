"""The leases of the `fencegate run` processes around this one. A job would wait for them forever."""

from __future__ import annotations

import os
from collections.abc import Sequence

from ._database import Database
from ._lease import refusal
from ._token import Token, is_token

# fence/token/fence/token, the innermost last. Names and tokens contain no slash.
LEASES_VARIABLE = "FENCEGATE_LEASES"


def tokens(database: Database | None, fences: Sequence[str], limit: int | None) -> dict[str, str]:
    """Returns the tokens that are current in this database: the same name may be a fence in another one."""
    text = os.environ.get(LEASES_VARIABLE)
    if not text or database is None:
        return {}
    wanted = {f"{fences[0]}.slot-{number + 1}" for number in range(limit)} if limit else set(fences)
    parts = text.split("/")
    found: dict[str, str] = {}
    for fence, token in zip(parts[::2], map(Token, parts[1::2]), strict=False):
        if fence in wanted and is_token(token) and refusal(database, {fence: token}) != "stale":
            found = {fence: token} if limit else {**found, fence: token}
    return found
