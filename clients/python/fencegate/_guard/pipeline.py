"""psycopg 3: `enter` and the first statement of a transaction share a pipeline, and so one round trip.

The statement keeps its own text and cursor. After a refusal the server skips it, and nothing has changed.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from .._drivers import plain_cursor, unwrap
from .._errors import INSUFFICIENT_PRIVILEGE, sqlstate
from .._lease.refusal_reasons import refusal_reason
from .guard import ENTER_ON_PRIMARY, MARK, Session, Tokens

_ENTER = f"""
    select pg_backend_pid(), current_setting('idle_in_transaction_session_timeout') <> '0',
           current_setting('idle_session_timeout', true) <> '0',
           set_config('{MARK}', 'on', true), bool_and({ENTER_ON_PRIMARY})
      from unnest(%s::text[], %s::text[]) held(fence, token)"""
_EMPTY_QUERY = "-- fencegate: restart the idle timeout"
_UNKNOWN_PREPARED_STATEMENT = "26000"

# Whether the running commit is the guard's own, of a transaction that has entered its fences.
is_own_commit = ContextVar("fencegate.own_commit", default=False)


class Pipeline:
    """The round trip of one statement, on a connection that blocks or on an async one."""

    def __init__(self, connection: Any, session: Session) -> None:
        self._connection, self._session = connection, session
        self._is_async = isinstance(connection, psycopg.AsyncConnection)
        self._enter, self._control = plain_cursor(connection), plain_cursor(connection)
        self._error: BaseException | None = None

    async def send(self, tokens: Tokens, send: Callable[[], Awaitable[object]]) -> bool:
        """Returns false if the server has refused `enter`, and so has skipped the statement."""
        is_alone, is_direct = self._connection.autocommit, self._session.is_pooled is False
        try:
            with self._collecting():
                async with self._pipeline():
                    with self._collecting():
                        # Without a transaction block, a deferred constraint would fail at the pipeline's
                        # end, and psycopg could not leave the pipeline.
                        if is_alone:
                            await self._execute(self._control, "begin")
                        await self._execute(self._enter, _ENTER, tokens, prepare=None if is_direct else False)
                        await send()
                        # psycopg ends with a Flush. After a commit, that can pin a pooler's connection.
                        if is_alone and is_direct:
                            await self._execute(self._control, "commit")
        except BaseException:
            with suppress(Exception):
                await self._end()
            raise
        await self._end()
        if self._error and not self._is_refused():
            raise self._error
        if self._error is None and self._session.is_pooled is None:
            process_id = int(self._enter.pgresult.get_value(0, 0))  # Past the application's loaders.
            self._session.is_pooled = process_id != self._connection.info.backend_pid
        return self._error is None

    async def _end(self) -> None:
        """Leaves the connection as the statement alone would have left it."""
        connection = self._connection
        status = connection.info.transaction_status
        if status == TransactionStatus.ACTIVE or (
            connection.pgconn.pipeline_status and not connection.closed
        ):
            # A signal's handler has raised an error, which psycopg's failure to leave the pipeline hides.
            self._error = self._error and (self._error.__context__ or self._error)
            connection.pgconn.finish()
        elif self._is_refused():
            await self._call(connection.rollback)
        elif connection.autocommit and status in (TransactionStatus.INTRANS, TransactionStatus.INERROR):
            # Some versions of psycopg remember a preparation that has failed in a pipeline, until a rollback
            # drops all prepared statements. A constraint fails later than that, so a commit can end it.
            is_commit = status == TransactionStatus.INTRANS or isinstance(self._error, psycopg.IntegrityError)
            before = is_own_commit.set(True)
            try:
                await self._call(connection.commit if is_commit else connection.rollback)
            finally:
                is_own_commit.reset(before)
                # An open transaction would swallow the later writes of the application.
                if connection.info.transaction_status != TransactionStatus.IDLE:
                    connection.pgconn.finish()
        elif self._has_idle_timeout():
            # Postgres stops that timer at psycopg's last Flush, and starts it only after the next query.
            # In autocommit, the statement has committed, whatever becomes of the connection.
            with suppress(psycopg.Error) if connection.autocommit else self._collecting():
                await self._execute(self._control, _EMPTY_QUERY)

    def _has_idle_timeout(self) -> bool:
        result = self._enter.pgresult
        column = 2 if self._connection.autocommit else 1
        return result is not None and result.get_value(0, column) == b"t"

    def _is_refused(self) -> bool:
        """The statement may raise the same codes, but only after `enter` has returned."""
        # If the session has lost its prepared statements, the rollback makes psycopg forget them, too.
        states = (INSUFFICIENT_PRIVILEGE, _UNKNOWN_PREPARED_STATEMENT)
        is_refusal = bool(refusal_reason(self._error)) or sqlstate(self._error) in states
        return is_refusal and self._enter.pgresult is None

    @contextmanager
    def _collecting(self) -> Iterator[None]:
        """Keeps the first error. It arrives in the pipeline or at its end, and others may follow from it."""
        try:
            yield
        except psycopg.Error as error:
            self._error = self._error or error

    @asynccontextmanager
    async def _pipeline(self) -> AsyncIterator[None]:
        if self._is_async:
            async with self._connection.pipeline():
                yield
        else:
            with self._connection.pipeline():
                yield

    async def _execute(self, cursor: Any, *arguments: object, prepare: bool | None = False) -> None:
        await self._call(unwrap(type(cursor).execute), cursor, *arguments, prepare=prepare)

    async def _call(self, method: Callable[..., Any], *arguments: object, **options: object) -> Any:
        result = method(*arguments, **options)
        return await result if self._is_async else result
