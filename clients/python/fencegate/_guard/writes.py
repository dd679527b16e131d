"""Notes the writes of a transaction that has entered a lease, also on a connection without a guard.

Only DDL, and a result that shows changed rows, count as a write. So a write inside a function goes unseen.
That is the lesser harm: a job that is failed by mistake runs twice.

A write also goes unseen in a `with` query, in a script that failed, in psycopg's `pipeline` or `stream`, in
asyncpg's `executemany`, or in its `fetch` without `returning`. After `lease.enter`, nothing is seen on a
connection from asyncpg's pool, or from psycopg2 without a `connection_factory`.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from .._errors import sqlstate
from .._lease.transactions import Transaction, forget_ended_transaction, note_commit, transactions
from .statement import ENDINGS, Text, has_commit, savepoint_name, split

_DDL = frozenset({"create", "alter", "drop", "truncate", "comment", "grant", "revoke", "refresh"})
_DML = frozenset({"insert", "update", "delete", "merge"})
_COPY_FROM = re.compile(r"\bfrom\s+stdin\b", re.IGNORECASE)


class Completion(NamedTuple):
    """What a driver tells of a statement's result. For a script, it is that of one of its commands."""

    tag: str | None = None
    rows: int = 0

    @classmethod
    def of_cursor(cls, cursor: Any) -> Completion:
        return cls(cursor.statusmessage, cursor.rowcount)


@contextmanager
def observing(
    connection: Any, text: Callable[[], Text], completion: Callable[[], Completion] = Completion
) -> Iterator[None]:
    """For the block that sends a statement."""
    forget_ended_transaction(connection)
    transaction = transactions.get(connection)
    if transaction and transaction.on_write and isinstance(sql := text(), str | bytes) and has_commit(sql):
        note_commit(connection)
    try:
        yield
    except Exception as error:
        forget_ended_transaction(connection)  # The error tells the application of a disconnection.
        if sqlstate(error) and (transaction := transactions.get(connection)):
            _note_failure(transaction, text())
        raise
    if transaction := transactions.get(connection):
        _note_success(transaction, text(), completion())


def _note_failure(transaction: Transaction, text: Text) -> None:
    transaction.has_failed = True
    commands = split(text)
    if commands is None or any(name in ENDINGS for name, _ in commands):  # That command may have run.
        transaction.forget_writes()


def _note_success(transaction: Transaction, text: Text, completion: Completion) -> None:
    transaction.has_failed = False
    commands = split(text)
    if commands is None:  # It may have had a commit.
        transaction.forget_writes()
        return
    for name, command in commands:
        if name in _DDL:
            transaction.note_write()
        elif name == "savepoint":
            transaction.set_savepoint(savepoint_name(command))
        elif name == "release":
            transaction.release_savepoint(savepoint_name(command))
        elif name == "rollback" and (savepoint := savepoint_name(command)):
            transaction.roll_back_to(savepoint)
        elif name in ENDINGS:
            transaction.forget_writes()
    if commands and _shows_open_write(commands, completion):
        transaction.note_write()


def _shows_open_write(commands: list[tuple[str, str]], completion: Completion) -> bool:
    if completion.rows <= 0 or any(name in ENDINGS for name, _ in commands):
        return False
    name, command = commands[0]
    if name == "copy":  # Its tag is the same in both directions.
        return bool(_COPY_FROM.search(command))
    return (completion.tag or name).split()[0].lower() in _DML
