"""A caller's request for a lock, as a service sees it: what it wants, and for how long it waits."""

import math
import threading
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import NamedTuple

from .._drivers import Secret
from .._errors import LockHeld, Skipped, logger, message
from .._lease.lease import Lease
from .._threads import clock
from .database import Database
from .refusals import default_label

# After this time, a waiter whose own thread or parent has the lock says so.
SELF_WAIT_WARNING = 5.0
# Between two requests during an outage.
OUTAGE_PAUSE = 0.25


class Options(NamedTuple):
    """The checked arguments of `Client.lock`. Times are in seconds."""

    ttl: float
    wait: float
    label: str | None
    limit: int | None
    once: float | None
    max_hold: float
    # The scheduled time, as text for fencegate.scheduled_time.
    once_for: str | None = None
    backfill: bool = False
    exactly_once: bool = False
    # For how long failed requests are repeated, even if `wait` is over.
    outage_timeout: float = 0
    # A refusal is a skipped run, and has to tell its reason.
    may_skip: bool = False
    is_leader: bool = False
    # Ends the wait of a blocking caller.
    stop: threading.Event | None = None

    @property
    def is_job(self) -> bool:
        return self.once is not None or self.once_for is not None


class Waiter(ABC):
    """The part of an `Acquisition` that a service uses between its requests."""

    def __init__(self, fences: Sequence[str], options: Options) -> None:
        self.fences = fences
        self.options = options
        self.label = default_label() if options.label is None else options.label
        self.nonce = Secret(uuid.uuid4())
        self.began = clock()
        self.is_cancelled = False
        self._give_up, self._warn_at = self.began + options.wait, self.began + SELF_WAIT_WARNING
        self._failing_since: float | None = None
        self._interrupt: Callable[[], None] | None = None
        self._alarm = threading.Event()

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

    def outlasts(self, error: Exception) -> bool:
        """Pauses after a failed request, and returns whether to repeat it. The server may be restarting."""
        is_first, timeout = self._failing_since is None, self.options.outage_timeout
        self._failing_since = clock() if self._failing_since is None else self._failing_since
        if self.is_cancelled or clock() >= self._failing_since + timeout:
            return False
        if is_first:
            name = ", ".join(self.fences)
            logger.warning("retrying the lock %r for up to %.3g seconds: %s", name, timeout, message(error))
        time.sleep(OUTAGE_PAUSE)
        return not self.is_cancelled

    def wake(self) -> None:
        self._alarm.set()

    def lock_held(self) -> LockHeld:
        if self.options.limit:
            return LockHeld(f'other clients hold all {self.options.limit} slots of "{self.fences[0]}"')
        detail = f'another client holds the lock "{", ".join(self.fences)}"'
        return Skipped(detail, "running") if self.options.may_skip else LockHeld(detail)

    def skip_reason(self, database: Database) -> Skipped:
        return database.skip_reason(self.fences[0], self.options.once_for, backfill=self.options.backfill)

    def time_until_warning(self) -> float:
        return max(0, self._warn_at - clock()) if self._own_lease() else math.inf

    def _warn_of_self_wait(self) -> None:
        """Such a wait may be right: another thread can release the lease. So it is no error."""
        if clock() >= self._warn_at:
            self._warn_at = math.inf
            if lease := self._own_lease():
                cause = "this thread, or the block that started it, holds it"
                logger.warning("the wait for the lock %r may never end: %s", lease.name, cause)

    @abstractmethod
    def _own_lease(self) -> Lease | None:
        """Returns the lease that blocks this wait, if the caller or an enclosing block holds it."""
