"""The little that the guard reads from the text of a statement. Text never decides what writes."""

from __future__ import annotations

import re
from typing import NamedTuple

_BOUNDARIES = frozenset({"begin", "start", "commit", "end", "rollback", "abort", "prepare"})
_CONTROLS = _BOUNDARIES - {"prepare"} | {"savepoint", "release", "set", "reset", "show", "lock"}
_PREAMBLES = frozenset({"set", "lock"})
_QUERIES = frozenset({"select", "with", "values", "table", "(", "copy", "declare", "fetch", "move", "close"})
_PROCEDURES = frozenset({"call", "do"})

# `unclear` is the start of a nested comment, or of a string whose end depends on a setting of the server.
_TOKEN = re.compile(
    r"""
      (?P<comment> --[^\n\r]* | /\*(?:(?!/\*).)*?\*/ )
    | [eE](?:'[^'\\]*(?:\\.[^'\\]*)*')+
    | '[^'\\]*(?:\\[^'][^'\\]*)*'
    | "[^"]*"
    | (?P<tag> \$(?:[A-Za-z_\x80-\U0010ffff][\w\x80-\U0010ffff]*)?\$ ) .*? (?:(?P=tag)|\Z)
    | [A-Za-z_\x80-\U0010ffff][\w$\x80-\U0010ffff]*
    | (?P<unclear> ' | /\* )
    | \S
    """,
    re.VERBOSE | re.DOTALL,
)


class Statement(NamedTuple):
    # It only controls the transaction, and may have to come before the first snapshot.
    is_control: bool = False
    # A single query: a read-only transaction keeps it from writing.
    is_query: bool = False
    # A single call of a procedure, which may commit.
    is_procedure: bool = False
    # Several statements that begin or end transactions between them.
    spans_transactions: bool = False
    # The `set` and `lock` statements with which a script begins. They have to precede the first snapshot.
    preamble: str = ""


def classify(text: str | bytes | None) -> Statement:
    """Text that cannot be read gets the strictest guard."""
    if isinstance(text, bytes):
        text = text.decode("latin-1")
    if not isinstance(text, str) or (starts := _first_tokens(text)) is None:
        return Statement(spans_transactions=True)
    words = [start[0].lower() for start in starts]
    if _CONTROLS.issuperset(words):
        return Statement(is_control=True)
    if len(words) > 1:
        preamble = text[: next(start for start in starts if start[0].lower() not in _PREAMBLES).start()]
        is_literal = preamble.isascii() and "%" not in preamble  # No parameters, and no doubt of encoding.
        return Statement(
            spans_transactions=not _BOUNDARIES.isdisjoint(words),
            preamble=preamble if words[0] in _PREAMBLES and is_literal else "",
        )
    return Statement(is_query=words[0] in _QUERIES, is_procedure=words[0] in _PROCEDURES)


def _first_tokens(text: str) -> list[re.Match[str]] | None:
    """Returns the first token of each statement in the text, or None if it is unclear where they begin."""
    starts, is_first = [], True
    last_separator = text.rstrip("; \t\r\n").rfind(";")
    for token in _TOKEN.finditer(text):
        if token.lastgroup == "unclear":
            return None
        if token[0] == ";":
            is_first = True
        elif is_first and token.lastgroup != "comment":
            starts.append(token)
            is_first = False
        if not is_first and token.end() > last_separator:
            break
    return starts
