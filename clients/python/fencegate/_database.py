"""A database, on connections that are not the program's: its pool may be exhausted when a renewal is due."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from ._connection import Connection, Parameters, Row
from ._errors import Error, OldSchema, lost_answer, sqlstate
from ._pool import Pool, needs_new_session, open_connection
from ._refusals import Refusals
from ._threads import PerProcess

# For acquisitions and releases. Renewals and notifications have one more each.
MAX_CONNECTIONS = 3
# The functions wait up to 5 seconds for a row.
REQUEST_TIMEOUT = 7.0


class DjangoConnection(Protocol):
    """`django.db.connection`, or one of `django.db.connections`."""

    alias: str
    settings_dict: dict[str, Any]


class Database:
    """SQLAlchemy and Django have subclasses, which guard the connections of the program."""

    def __init__(self, connect: Callable[[], Connection]) -> None:
        self._connect = connect
        self._requests = PerProcess(lambda: Pool(connect, MAX_CONNECTIONS))
        self._renewals = PerProcess(lambda: Pool(connect, 1))
        self.refusals = PerProcess(lambda: Refusals(connect))
        self._identity: Row | None = None

    def prepare(self) -> None:
        """Called before a block acquires a lock, in the thread that will write."""

    async def prepare_async(self) -> None:
        """The same for `async with`."""

    def is_guarded(self) -> bool:
        """Whether the statements of this thread can be guarded."""
        return True

    def is_transaction_unknown(self) -> bool:
        """Whether the program has begun the open transaction by SQL, so that its library never ends it."""
        return False

    def is_same(self, other: Database | None) -> bool:
        """Whether both lead to one database, whatever their addresses are."""
        if other is None or other is self:
            return other is self
        (name, system), (other_name, other_system) = self._identify(), other._identify()
        # In doubt they are the same: then a wrong lease refuses a write, and none goes unguarded.
        return name == other_name and (system == other_system or None in (system, other_system))

    def _identify(self) -> Row:
        identity = self._identity
        if identity is None:
            try:
                identity = self.ask(
                    "select current_database()::text, (pg_control_system()).system_identifier", {}
                )
            except Exception as error:
                if sqlstate(error) not in ("42501", "0A000"):  # A managed server may deny the function.
                    raise
                identity = self.ask("select current_database()::text, null", {})
            self._identity = identity
        return identity

    def open(self) -> Connection:
        """Returns a connection outside the pools."""
        return open_connection(self._connect, REQUEST_TIMEOUT)

    def close(self) -> None:
        """Closes the idle connections."""
        self.refusals.get().report()
        self._requests.get().close()
        self._renewals.get().close()
        self._identity = None

    def ask(
        self,
        sql: str,
        parameters: Parameters,
        timeout: float = REQUEST_TIMEOUT,
        *,
        repeated: str | None = None,
        is_renewal: bool = False,
    ) -> Row:
        """Returns the first row. If the connection fails, it asks once more, with `repeated` if given."""
        try:
            return self.ask_once(sql, parameters, timeout, is_renewal=is_renewal)
        except Exception as error:
            if needs_new_session(error):
                repeated = None
            elif lost_answer(error):
                self._identity = None  # The address may lead to another server now.
            else:
                raise
        return self.ask_once(repeated or sql, parameters, 2 * timeout, is_renewal=is_renewal)

    def ask_once(self, sql: str, parameters: Parameters, timeout: float, *, is_renewal: bool = False) -> Row:
        try:
            rows = (self._renewals if is_renewal else self._requests).get().ask(sql, parameters, timeout)
        except Exception as error:
            explained = self._explain(error)
            if explained is error:
                raise
            raise explained from error
        # psycopg 3 returns text as bytes if the database has the encoding SQL_ASCII.
        return [value.decode() if isinstance(value, bytes) else value for row in rows[:1] for value in row]

    def _explain(self, error: Exception) -> Exception:
        if sqlstate(error) in ("3F000", "42883", "42P01", "42703"):
            cause = "the database lacks fencegate's functions, or has old ones"
            return OldSchema(f"{cause}: run `python -m fencegate migrate`")
        if sqlstate(error) == "42501":
            return Error("this role may not use fencegate: run `grant usage on schema fencegate to ROLE`")
        return error
