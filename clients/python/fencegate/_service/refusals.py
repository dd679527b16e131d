"""Reports refused writes to the database, where `fencegate status` and the dashboard find them."""

import atexit
import functools
import os
import socket
import sys
import weakref
from collections import Counter, deque
from collections.abc import Callable
from contextlib import closing, suppress

from .._connection.connection import Connection
from .._connection.pool import open_connection
from .._drivers import array
from .._errors import logger, message
from .._threads import Worker, native_lock

# More refusals in one interval are not reported.
MAX_PENDING = 10_000
REPORT_INTERVAL = 1.0
REPORT_TIMEOUT = 3.0

_REPORT = """
    select fencegate.record_rejections(
               'guard', array_agg({client}), array_agg(r.fence), array_agg(r.reason), array_agg(r.presented),
               array_agg(f.number), array_agg(0::bigint), array_agg(r.count)) is null
      from unnest({fences}::text[], {reasons}::text[], {numbers}::bigint[], {counts}::bigint[])
           r(fence, reason, presented, count)
      left join fencegate.fences f on f.name = r.fence"""

_all: weakref.WeakSet[Refusals] = weakref.WeakSet()


class Refusals:
    """The refusals of one process that are not yet reported. A refusal aborts its own transaction."""

    def __init__(self, connect: Callable[[], Connection]) -> None:
        self._connect, self._process = connect, os.getpid()
        self._pending: deque[tuple[str, str, int]] = deque(maxlen=MAX_PENDING)
        self._worker = Worker(self.report, lambda: self._pending)
        self._reporting = native_lock()
        _all.add(self)

    def add(self, fence: str, reason: str, number: int) -> None:
        self._pending.append((fence, reason, number))
        with suppress(RuntimeError):
            self._worker.start()

    def report(self) -> float | None:
        if self._process != os.getpid():
            return None
        with self._reporting:  # The exit waits here for a report that the worker is sending.
            return self._send()

    def _send(self) -> float | None:
        counts: Counter[tuple[str, str, int]] = Counter()
        with suppress(IndexError):
            for _ in range(len(self._pending)):
                counts[self._pending.popleft()] += 1
        if not counts:
            return None
        columns = zip(*((*refusal, count) for refusal, count in counts.items()), strict=True)
        names = ("fences", "reasons", "numbers", "counts")
        parameters = {name: array(map(str, column)) for name, column in zip(names, columns, strict=True)}
        try:
            with closing(open_connection(self._connect, REPORT_TIMEOUT)) as connection:
                connection.ask(_REPORT, {**parameters, "client": default_label()}, REPORT_TIMEOUT)
        except Exception as error:
            logger.info("could not report refused writes: %s", message(error))
        return REPORT_INTERVAL


def default_label() -> str:
    """Names the host, the process and the program. Its arguments may have secrets."""
    return _label(os.getpid())


@functools.cache
def _label(process: int) -> str:
    path = getattr(sys, "argv", [""])[0].removesuffix("__main__.py").rstrip("/\\")
    program = "python" if path in ("", "-", "-c", "-m") else os.path.basename(path)
    return f"{program} on {socket.gethostname()} (process {process})".encode(errors="replace").decode()


@atexit.register
def _report_at_exit() -> None:
    for refusals in list(_all):
        refusals.report()
