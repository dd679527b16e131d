"""Django: `fencegate.Client(connection)` guards every write while a lock is held, in `atomic` and outside it."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from asgiref.sync import sync_to_async
from django.db import connections, transaction  # type: ignore[import-untyped]
from django.db.backends.signals import connection_created  # type: ignore[import-untyped]

from ._database import Connections, DjangoConnection
from ._enter import is_in_transaction
from ._errors import LeaseLost
from ._lease import held

_guarded_aliases: set[str] = set()

# Single statements, because another one in the same text may write.
_SELECT = re.compile(r"\s*select\b[^;]*;?\s*$", re.IGNORECASE)
_TRANSACTION_CONTROL = re.compile(r"\s*(begin|start|set\s+transaction|commit|end|rollback|abort)\b[^;]*;?\s*$", re.IGNORECASE)
_BEGIN = re.compile(r"\s*(begin|start)\b", re.IGNORECASE)


class GuardedDatabase(Connections):
    """One of Django's databases."""

    def __init__(self, connection: DjangoConnection) -> None:
        super().__init__(self._open)
        self._alias = connection.alias
        # Each thread has a connection of its own, and opens it when it needs it.
        _guarded_aliases.add(connection.alias)
        connection_created.connect(_guard)

    def _open(self) -> Any:
        database = connections[self._alias]
        settings = database.get_connection_params()
        settings.pop("pool", None)
        # Django's own cursors write parameters into the statement. Postgres would log the token with each slow or failed one.
        settings.pop("cursor_factory", None)
        return database.Database.connect(**settings)

    def prepare(self) -> None:
        connection = connections[self._alias]
        try:
            with transaction.atomic(using=self._alias, durable=True):
                pass
        except RuntimeError as error:
            raise RuntimeError("acquire the lock outside atomic(): it would be released before the transaction is committed") from error
        _guard(connection=connection)

    async def prepare_async(self) -> None:
        # In the thread in which async code uses the database.
        await sync_to_async(self.prepare)()


def _guard(connection: Any, **_: Any) -> None:
    if connection.alias in _guarded_aliases and _enter_before not in connection.execute_wrappers:
        # At the front: `with connection.execute_wrapper(...)` removes the last one at its end.
        connection.execute_wrappers.insert(0, _enter_before)


def _enter_before(execute: Callable[..., Any], sql: str, parameters: Any, many: bool, context: dict[str, Any]) -> Any:
    """Enters the fences of the held locks before the first statement of each transaction."""
    connection, leases = context["connection"], held()
    if not leases or _is_in_test_case(connection):
        return execute(sql, parameters, many, context)
    is_open = is_in_transaction(connection.connection)
    is_control = _TRANSACTION_CONTROL.match(str(sql))
    if is_control or not is_open:
        # A rollback to a savepoint gives up the fences that were entered after it.
        connection._fencegate_entered = set()
    if is_control:
        return execute(sql, parameters, many, context)
    is_autocommit = not connection.in_atomic_block and connection.get_autocommit()
    if is_autocommit and not is_open:
        if _SELECT.match(str(sql)):
            return execute(sql, parameters, many, context)
        if not _BEGIN.match(str(sql)):
            with transaction.atomic(using=connection.alias):
                return _enter_before(execute, sql, parameters, many, context)
        # The text has other statements, too.
        _run(connection, "begin")
    try:
        for lease in leases:
            if lease.token not in connection._fencegate_entered:
                with connection.wrap_database_errors:
                    lease.enter(connection)
                connection._fencegate_entered.add(lease.token)
    except LeaseLost:
        if is_autocommit:
            # As atomic() does, so that the program can acquire the lock again at once.
            _run(connection, "rollback")
        raise
    return execute(sql, parameters, many, context)


def _run(connection: Any, sql: str) -> None:
    with connection.wrap_database_errors, connection.connection.cursor() as cursor:
        cursor.execute(sql)


def _is_in_test_case(connection: Any) -> bool:
    """Whether django.test.TestCase has begun a transaction around the test: no lock can outlive that."""
    if not getattr(transaction.Atomic, "_ensure_durability", True):  # Until Django 4.0
        return True
    blocks: list[Any] = getattr(connection, "atomic_blocks", [])
    return any(getattr(block, "_from_testcase", False) for block in blocks[:1])
