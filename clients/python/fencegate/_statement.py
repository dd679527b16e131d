"""The little that the guard reads from the text of a statement. Text never decides what writes."""

from __future__ import annotations

import re
from typing import NamedTuple

_BOUNDARIES = frozenset({"begin", "start", "commit", "end", "rollback", "abort", "prepare"})
_CONTROLS = _BOUNDARIES - {"prepare"} | {"savepoint", "release", "set", "reset", "show", "lock"}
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


def classify(text: str | bytes | None) -> Statement:
    """Text that cannot be read gets the strictest guard."""
    if isinstance(text, bytes):
        text = text.decode("latin-1")
    words = _first_words(text) if isinstance(text, str) else None
    if words is None:
        return Statement(spans_transactions=True)
    if _CONTROLS.issuperset(words):
        return Statement(is_control=True)
    if len(words) > 1:
        return Statement(spans_transactions=not _BOUNDARIES.isdisjoint(words))
    return Statement(is_query=words[0] in _QUERIES, is_procedure=words[0] in _PROCEDURES)


def _first_words(text: str) -> list[str] | None:
    """Returns the first word of each statement in the text, or None if it is unclear where they begin."""
    words, is_first = [], True
    last_separator = text.rstrip("; \t\r\n").rfind(";")
    for token in _TOKEN.finditer(text):
        if token.lastgroup == "unclear":
            return None
        if token[0] == ";":
            is_first = True
        elif is_first and token.lastgroup != "comment":
            words.append(token[0].lower())
            is_first = False
        if not is_first and token.end() > last_separator:
            break
    return words
