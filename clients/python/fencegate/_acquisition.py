"""Waiting for a lock."""

from __future__ import annotations

import math
import threading
import uuid
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress

from . import _outer
from ._connection import Secret
from ._context import current, held
from ._errors import LockHeld, logger
from ._lease import Lease
from ._refusals import default_label
from ._service import Grant, LockService, Options
from ._threads import PerProcess, clock, in_thread

# After this time, a waiter whose own thread or parent has the lock says so.
SELF_WAIT_WARNING = 5.0

# For each lock, or set of locks, the queue of this process: only the first in it asks the service.
_queues: PerProcess[weakref.WeakValueDictionary[object, threading.Lock]] = PerProcess(
    weakref.WeakValueDictionary
)
# The leases of `Lock.acquire`, with the thread or task that has called it.
_acquired: weakref.WeakKeyDictionary[Lease, object] = weakref.WeakKeyDictionary()


class Acquisition:
    """A wait for a lock. Made by the thread or task that wants it, and run in any thread."""

    def __init__(self, service: LockService, fences: Sequence[str], options: Options) -> None:
        self.fences, self.options = fences, options
        self.label = default_label() if options.label is None else options.label
        self.nonce = Secret(uuid.uuid4())
        self._interrupt: Callable[[], None] | None = None
        self._service, self._caller, self._context = service, current(), held()
        self._give_up, self._warn_at = clock() + options.wait, clock() + SELF_WAIT_WARNING
        self._mutex = threading.Lock()
        self._alarm = threading.Event()
        self._lease: Lease | None = None
        self.is_cancelled = False

    def run(self, *, is_block: bool = True) -> Lease:
        """Returns the lease, or raises LockHeld."""
        for lease in self._context:
            if lease._holder == self._caller and self._is_in_the_way(lease):
                raise LockHeld(f'this thread or task already holds the lock "{lease.name}"')
        lease = self._acquire()
        with self._mutex:
            if not self.is_cancelled:
                self._lease = lease
                if not is_block:
                    _acquired[lease] = self._caller
                return lease
        lease._release(unused=True)
        raise self.lock_held()

    def cancel(self) -> None:
        """Ends the wait, from another thread. A lease that was granted in the same moment is released."""
        with self._mutex:
            self.is_cancelled = True
            lease, self._lease = self._lease, None
        self.wake()
        if interrupt := self._interrupt:
            interrupt()
        if lease:
            in_thread(lambda: lease._release(unused=True))

    def on_cancel(self, interrupt: Callable[[], None] | None) -> None:
        """Sets the function that ends the present request."""
        self._interrupt = interrupt

    def remaining(self) -> float:
        """For how many more seconds the caller waits."""
        return 0 if self.is_cancelled else max(0, self._give_up - clock())

    def pause(self, seconds: float) -> None:
        self._warn_of_self_wait()
        self._alarm.wait(min(seconds, self.remaining()))
        self._alarm.clear()

    def wake(self) -> None:
        self._alarm.set()

    def lock_held(self) -> LockHeld:
        if self.options.limit:
            return LockHeld(f'other clients hold all {self.options.limit} slots of "{self.fences[0]}"')
        return LockHeld(f'another client holds the lock "{", ".join(self.fences)}"')

    def give_back(self, ask_again: Callable[[], Grant | None]) -> None:
        """Releases the lease that an abandoned request may have got. Others would wait for its whole ttl."""

        def run() -> None:
            with suppress(Exception):
                if grant := ask_again():
                    grant.service.release(grant, unused=True)

        with suppress(RuntimeError):
            in_thread(run)

    def time_until_warning(self) -> float:
        return max(0, self._warn_at - clock()) if self._own_lease() else math.inf

    def _warn_of_self_wait(self) -> None:
        """Such a wait may be right: another thread can release the lease. So it is no error."""
        if clock() >= self._warn_at:
            self._warn_at = math.inf
            if lease := self._own_lease():
                cause = "this thread, or the block that started it, holds it"
                logger.warning("the wait for the lock %r may never end: %s", lease.name, cause)

    def _own_lease(self) -> Lease | None:
        acquired = (reference() for reference in _acquired.keyrefs())
        own = (lease for lease in acquired if lease and _acquired.get(lease) == self._caller)
        with suppress(Exception):  # Comparing two databases takes a request.
            return next(filter(self._is_in_the_way, (*self._context, *own)), None)
        return None

    def _is_in_the_way(self, lease: Lease) -> bool:
        if self.options.limit or not (lease._grant or lease._is_outer):
            return False
        if lease.tokens.keys().isdisjoint(self.fences) or lease._is_lost():
            return False
        database = self._service.database
        return lease._service is self._service or (database is not None and database.is_same(lease._database))

    def _acquire(self) -> Lease:
        wanted, outer = self.fences, _outer.tokens(self._service.database, self.fences, self.options.limit)
        if not outer:
            grant = self._ask_in_turn()
            return Lease(
                self._service, dict(zip(grant.fences, grant.tokens, strict=True)), grant, self.options
            )
        # All threads of the job share the lease of `fencegate run`, and have to take turns here.
        turns = []
        try:
            for fence in sorted(outer):
                turns.append(self._wait_for_turn(fence))
            self.fences = [] if self.options.limit else [fence for fence in wanted if fence not in outer]
            rest = self._ask_in_turn() if self.fences else None
        except BaseException:
            _release_all(turns)
            raise
        tokens = {**outer, **dict(zip(rest.fences, rest.tokens, strict=True))} if rest else outer
        ordered = tokens if self.options.limit else {fence: tokens[fence] for fence in wanted}
        lease = Lease(self._service, ordered, rest, self.options)
        lease._is_outer, lease._after_release = True, weakref.finalize(lease, _release_all, turns)
        return lease

    def _ask_in_turn(self) -> Grant:
        try:
            turn = self._wait_for_turn((self._service, self.options.limit, *sorted(self.fences)))
        except LockHeld:
            if self.options.limit and not self.is_cancelled:  # There may be a slot for each thread that asks.
                return self._service.acquire(self)
            raise
        try:
            return self._service.acquire(self)
        finally:
            turn.release()

    def _wait_for_turn(self, key: object) -> threading.Lock:
        queue = _queues.get().setdefault(key, threading.Lock())
        while not queue.acquire(timeout=min(0.5, self.remaining())):
            if self.remaining() == 0:
                raise self.lock_held()
            self._warn_of_self_wait()
        return queue


def _release_all(turns: list[threading.Lock]) -> None:
    for turn in turns:
        turn.release()
