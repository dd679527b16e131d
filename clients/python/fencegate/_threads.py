"""Threads of fencegate's own, its clock, and what becomes of its state in a forked process."""

import _thread
import asyncio
import contextvars
import logging
import os
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

# How long a background thread stays without work.
IDLE_THREAD_TIMEOUT = 3.0
# After this time, a thread of a pool that could not get ready tries again.
UNREADY_PAUSE = 0.1

# It runs while the machine sleeps, and cannot be set. On macOS that is CLOCK_MONOTONIC.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))


def clock() -> float:
    if sys.platform == "win32" or _CLOCK is None:
        return time.monotonic()
    return time.clock_gettime(_CLOCK)


def in_thread(function: Callable[[], object], name: str = "fencegate") -> threading.Thread:
    thread = threading.Thread(target=function, name=name, daemon=True)
    contextvars.Context().run(thread.start)  # It must not borrow the caller's leases.
    return thread


async def wait_in_thread[Result](function: Callable[[], Result]) -> Result:
    """Like asyncio.to_thread, in a thread of its own: those of the event loop may all wait for this lock.

    If the caller is cancelled, the function still runs to its end.
    """
    return await start_in_thread(function)[1]


def start_in_thread[Result](
    function: Callable[[], Result],
) -> tuple[threading.Thread, asyncio.Future[Result]]:
    loop = asyncio.get_running_loop()
    future: asyncio.Future[Result] = loop.create_future()

    def finish(result: Result | None, error: BaseException | None) -> None:
        if future.cancelled():
            return
        if error:
            future.set_exception(error)
        else:
            future.set_result(cast(Result, result))

    def run() -> None:
        result, error = None, None
        try:
            result = function()
        except BaseException as raised:
            error = raised
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(finish, result, error)

    return in_thread(run), future


class Worker:
    """A thread of the operating system, also under gevent, where a blocking driver stops all greenlets.

    It calls `step`, which returns the pause until its next call, or None if there is no work. An idle thread
    calls `on_end` and ends, and `start` begins another one.
    """

    def __init__(
        self,
        step: Callable[[], float | None],
        has_work: Callable[[], object],
        on_end: Callable[[], None] = lambda: None,
    ) -> None:
        self._step, self._has_work, self._on_end = step, has_work, on_end
        self._running = native_lock()
        self._alarm = native_lock()
        self._used = clock()

    def start(self) -> None:
        """Makes sure that the thread runs. Call it after adding work."""
        self._used = clock()
        if self._running.acquire(False):
            try:
                _unpatched("start_new_thread")(self._run, ())
            except RuntimeError:  # The interpreter shuts down, or has too many threads.
                self._running.release()
                raise

    def wake(self) -> None:
        """Ends the present pause."""
        with suppress(RuntimeError):
            self._alarm.release()

    def _run(self) -> None:
        self._work_until_idle()
        self._on_end()
        # gevent gives each thread that uses a socket an event loop, whose files would outlast the thread.
        if "gevent.monkey" in sys.modules:
            sys.modules["gevent"].get_hub().destroy(destroy_loop=True)

    def _work_until_idle(self) -> None:
        while True:
            pause = None
            try:
                pause = self._step()
            except Exception:
                logging.getLogger("fencegate").exception("a background thread has failed, and goes on")
            if pause is None and clock() > self._used + IDLE_THREAD_TIMEOUT:
                self._running.release()
                # Work that was added in this moment has found the thread running.
                if not (self._has_work() and self._running.acquire(False)):
                    return
            self._alarm.acquire(True, 0.25 if pause is None else max(pause, 0))


class WorkerPool:
    """Runs tasks side by side, each in a Worker. It adds a thread when all are busy, up to the limit.

    The threads stay for as long as `is_needed` says so, because each may keep a connection. Each thread
    calls `on_end` to close its own. It takes a task only if `get_ready` returns true.
    """

    def __init__(
        self,
        limit: int,
        is_needed: Callable[[], object],
        on_end: Callable[[], None],
        get_ready: Callable[[], bool],
    ) -> None:
        self._is_needed, self._get_ready = is_needed, get_ready
        self._queue: deque[Callable[[], None]] = deque()
        self._unfinished: set[Callable[[], None]] = set()
        self._workers = [Worker(self._step, lambda: self._queue, on_end) for _ in range(limit)]

    def submit(self, task: Callable[[], None]) -> None:
        self._unfinished.add(task)
        self._queue.append(task)
        try:
            for worker in self._workers[: len(self._unfinished)]:
                worker.start()
                worker.wake()
        except RuntimeError:  # No thread can start.
            self._run_next()

    def _step(self) -> float | None:
        return UNREADY_PAUSE if self._queue and not self._get_ready() else self._run_next()

    def _run_next(self) -> float | None:
        try:
            task = self._queue.popleft()
        except IndexError:
            return IDLE_THREAD_TIMEOUT if self._is_needed() else None
        try:
            task()
        finally:
            self._unfinished.discard(task)
        return 0


def native_lock() -> _thread.LockType:
    """A lock that a Worker can share with other threads, also under gevent."""
    return cast(_thread.LockType, _unpatched("allocate_lock")())


def _unpatched(name: str) -> Any:
    monkey = sys.modules.get("gevent.monkey")
    return monkey.get_original("_thread", name) if monkey else getattr(_thread, name)


# The state of parent processes. Python may not collect it after a fork: that would end the parent's sessions.
_inherited: list[object] = []


class PerProcess[Result]:
    """A value that each process makes for itself. It compares process ids: uWSGI calls no hook at a fork."""

    def __init__(self, make: Callable[[], Result]) -> None:
        self._make = make
        self._values: dict[int, Result] = {}

    def get(self) -> Result:
        process = os.getpid()
        if process not in self._values:
            _inherited.extend(
                self._values.pop(other, None) for other in list(self._values) if other != process
            )
            self._values.setdefault(process, self._make())
        return self._values[process]


_releasing: PerProcess[weakref.WeakKeyDictionary[threading.Thread, None]] = PerProcess(
    weakref.WeakKeyDictionary
)


def join_at_exit(thread: threading.Thread) -> None:
    """For a thread that releases a lease. It is a daemon, which the exit would otherwise cut short."""
    _releasing.get()[thread] = None


def join_releasing_threads(end: float) -> bool:
    """Waits for those threads, and for any that they add. Returns false if one still runs at `end`."""
    while True:
        threads = (reference() for reference in _releasing.get().keyrefs())
        running = next((thread for thread in threads if thread and thread.is_alive()), None)
        if running is None or clock() >= end:
            return running is None
        running.join(end - clock())
