"""A few connections with a limit. A connection that was interrupted or closed is never used again."""

from __future__ import annotations

import functools
import math
import os
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from contextlib import contextmanager, suppress

from .._lease.errors import NoAnswer, is_connection_limit, is_database_error, lost_answer, sqlstate
from .._threads import clock, in_thread
from .connection import Connection, Parameters, Row

# The least time for opening a connection, with TLS and authentication.
MIN_CONNECT_TIMEOUT = 6.0
# A request opens a spare connection if all others have been busy with the same requests for this long.
SPARE_DELAY = 0.25
SPARE_POLL_INTERVAL = 0.05


class Pool:
    def __init__(
        self, connect: Callable[[], Connection], limit: int, *, spares: int = 0, lender: Pool | None = None
    ) -> None:
        """spares: further connections, so that blocked acquisitions delay no release.

        A spare is closed after one request. It may be the last one that the role is allowed to open, which
        the renewer or the application needs.

        lender: the pool that runs a request if a connection limit rejects its login. The default is this one.
        """
        self._connect = connect
        self._lender = lender
        # The requests that use or open a connection.
        self._running: set[object] = set()
        self._slots = threading.Semaphore(limit)
        self._acquisition_turns = threading.Semaphore(limit)
        self._spares = threading.Semaphore(spares)
        self._slot_taken_at = clock()
        self._idle: list[Connection] = []
        self._answered = clock()
        # When a request was last sent, and got no response. It may have been executed.
        self.unanswered_at = -math.inf
        # The threads that wait for the end of interrupted requests.
        self._closers: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
        weakref.finalize(self, _close_all, self._idle, os.getpid()).atexit = False

    def ask(
        self, sql: str, parameters: Parameters, timeout: float, *, durably: bool = False
    ) -> Sequence[Row]:
        spare = self._take_slot_or_spare(timeout)
        request, connection, is_intact = object(), None, False
        try:
            connection = self._connection_for(request, spare, timeout)
            if connection is None:  # It keeps its slot meanwhile, so that no other request repeats the login.
                return (self._lender or self).ask(sql, parameters, timeout, durably=durably)
            rows = (connection.ask_durably if durably else connection.ask)(sql, parameters, timeout)
            is_intact = True
            return rows
        except BaseException as error:
            if lost_answer(error):
                if connection:
                    self.unanswered_at = clock()
                self.close()  # The others went the same way.
            elif sqlstate(error):
                is_intact = not needs_new_session(error)
            elif connection:  # A signal's handler has raised the error, and the server may still be working.
                with suppress(RuntimeError):  # The interpreter exits.
                    self._closers.add(in_thread(functools.partial(connection.close_after_request, timeout)))
                    connection = None
            raise
        finally:
            if connection and is_intact:
                self._answered = clock()
            if connection and is_intact and not spare:
                self._idle.append(connection)
            elif connection:
                connection.close()
            self._running.discard(request)
            (self._spares if spare else self._slots).release()

    def _connection_for(self, request: object, spare: Connection | None, timeout: float) -> Connection | None:
        """Returns None if there is no room for another connection, and the lender has one."""
        self._running.add(request)
        try:
            return spare or self._reuse() or open_connection(self._connect, timeout)
        except Exception as error:
            self._running.discard(request)
            lender = self._lender or self
            if is_connection_limit(error) and (lender._running or lender._idle):
                return None
            raise

    @contextmanager
    def acquisition_turn(self, timeout: float) -> Iterator[None]:
        """Acquisitions queue here, so that they never take the spare along with all other connections."""
        began = clock()
        while not self._acquisition_turns.acquire(timeout=timeout):
            self._require_progress(began, timeout)
        try:
            yield
        finally:
            self._acquisition_turns.release()

    def _take_slot_or_spare(self, timeout: float) -> Connection | None:
        """Returns a spare connection, or None once the caller has one of the usual slots."""
        began = clock()
        may_try_spare = True
        while not self._slots.acquire(timeout=max(self._time_until_spare(), SPARE_POLL_INTERVAL)):
            self._require_progress(began, timeout)
            if may_try_spare and self._time_until_spare() <= 0 and self._spares.acquire(blocking=False):
                may_try_spare = False
                try:
                    return open_connection(self._connect, timeout)
                except BaseException as error:
                    self._spares.release()
                    if not _may_be_connection_limit(error):
                        raise
        self._slot_taken_at = clock()
        return None

    def _time_until_spare(self) -> float:
        return self._slot_taken_at + SPARE_DELAY - clock()

    def _require_progress(self, began: float, timeout: float) -> None:
        """A request waits as long as the requests ahead get answers."""
        if clock() >= max(began, self._answered) + timeout:
            raise NoAnswer(f"the database has answered no request for {timeout:.1f} seconds")

    def wait_for_interrupted(self) -> None:
        """Waits until the server has finished the requests whose callers were interrupted."""
        for closer in list(self._closers):
            closer.join()

    def close(self) -> None:
        """Closes the idle connections."""
        _close_all(self._idle, os.getpid())

    def _reuse(self) -> Connection | None:
        while connection := _pop(self._idle):
            if connection.is_usable():
                return connection
            connection.close()
        return None


def _may_be_connection_limit(error: BaseException) -> bool:
    """libpq gives no SQLSTATE for a failed login, and a pooler may just leave it waiting."""
    return is_database_error(error) or lost_answer(error)


def needs_new_session(error: BaseException) -> bool:
    """Whether the session has other settings or prepared statements than the connection has found."""
    return sqlstate(error) in ("25000", "25006", "40001", "57014", "42P05")


def open_connection(connect: Callable[[], Connection], timeout: float) -> Connection:
    """Connects in another thread, because the program's way to connect may have no timeout."""
    timeout = max(timeout, MIN_CONNECT_TIMEOUT)
    opened: futures.Future[Connection] = futures.Future()

    def run() -> None:
        connection = None
        try:
            connection = connect()
            connection.configure(timeout)
            opened.set_result(connection)
        except BaseException as error:
            if connection:
                connection.close()
            opened.set_exception(error)

    try:
        in_thread(run)
    except RuntimeError:  # The interpreter exits.
        run()
    try:
        if not futures.wait([opened], timeout).done:
            raise NoAnswer(f"could not connect to the database within {timeout:.1f} seconds")
    except BaseException:
        opened.add_done_callback(lambda late: None if late.exception() else late.result().close())
        raise
    return opened.result()


def _pop(idle: list[Connection]) -> Connection | None:
    try:
        return idle.pop()
    except IndexError:
        return None


def _close_all(idle: list[Connection], process: int) -> None:
    while process == os.getpid() and (connection := _pop(idle)):
        connection.close()
