"""The application's transactions that have entered a lease, as their drivers see them."""

from __future__ import annotations

import time
import weakref
from contextlib import suppress
from typing import Any

from .._drivers import is_closed, is_in_transaction, was_disconnected, was_rolled_back
from .._threads import clock

# For a moment, the response to another thread's statement looks like a disconnection.
_RESPONSE_TIMEOUT = 0.5


class OpenTransactions:
    """The connections on which such a transaction may still be open. Any thread may use it."""

    def __init__(self) -> None:
        self._connections: weakref.WeakKeyDictionary[Any, None] = weakref.WeakKeyDictionary()

    def add(self, connection: object) -> None:
        if type(connection).__weakrefoffset__:  # The proxies of asyncpg's pool allow no weak references.
            self._connections[connection] = None

    def discard(self, connection: object) -> None:
        self._connections.pop(connection, None)

    def discard_closed(self) -> None:
        for connection in filter(is_closed, self._snapshot()):
            self.discard(connection)

    def is_any_open(self) -> bool:
        return any(map(is_in_transaction, self._snapshot()))

    def is_any_disconnected(self) -> bool:
        """Whether the server has ended a session, and its driver has yet to notice."""
        end = clock() + _RESPONSE_TIMEOUT
        while any(map(_seems_disconnected, self._snapshot())):
            if clock() >= end:
                return True
            time.sleep(0.01)
        return False

    def is_any_rolled_back(self) -> bool:
        return any(map(was_rolled_back, self._snapshot()))

    def _snapshot(self) -> list[Any]:
        connections = (reference() for reference in self._connections.keyrefs())
        return [connection for connection in connections if connection is not None]


def _seems_disconnected(connection: Any) -> bool:
    with suppress(Exception):  # Another thread may close it meanwhile. Each driver has its own error.
        return is_in_transaction(connection) and was_disconnected(connection)
    return False
