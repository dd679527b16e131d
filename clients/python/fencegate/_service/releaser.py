"""Releases of leases: at once, in the background, and at the exit of the process.

    a transaction under the lease    the release
    none is open                     is sent at once. In an outage, it is repeated until the lease expires
    is open, and has only read       succeeds, and is sent when the transaction ends
    is open, and has written         fails. Only the application may commit or roll back

A lease is not renewed while its release is postponed. When it expires, a rival disconnects the transaction.

A gateway disconnects the transaction at the release if the block has raised an error, or if the client has no
database. That needs the right to terminate the session, and for a superuser's session, a superuser must own
the schema. Otherwise the release times out with a warning, and the next holder waits for the transaction.
"""

from __future__ import annotations

import atexit
import itertools
import math
import sys
import threading
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from .._connection.connection import REQUEST_TIMEOUT
from .._errors import LockHeld, OpenTransaction, framework_remedy, is_outage, logger, message, sqlstate
from .._lease.commits import explain_open_write
from .._lease.grant import State
from .._lease.lease import Lease
from .._lease.transactions import OpenTransactions
from .._threads import PerProcess, clock, in_thread, join_releasing_threads
from .database import Usage
from .own_grant import OwnGrant
from .renewer import Renewer
from .uncommitted import persists

# The pause between two tries is a quarter of the time since the first one, within these bounds.
MIN_PAUSE, MAX_PAUSE = 0.01, 0.5
# How long a caller waits for the transaction of its last lease. Another thread may be about to end it.
OWN_TRANSACTION_TIMEOUT = 2.0
EXIT_TIMEOUT = 5.0

OBJECT_IN_USE = "55006"

_services: weakref.WeakSet[ReleaseService] = weakref.WeakSet()
exiting = threading.Event()


class ReleaseService(ABC):
    """The part of a `LockService` that sends the releaser's requests."""

    renewer: PerProcess[Renewer]
    releaser: PerProcess[Releaser]
    # When a release or a request for rows has last failed because of its connection.
    failed_at = -math.inf
    # Whether a release ends the open transactions under the lease, in place of failing.
    disconnects_writers = False
    # How many fences one request releases.
    release_batch_size = 1

    @abstractmethod
    def release(
        self, grant: OwnGrant, *, failed: bool = False, unused: bool = False, at_exit: bool = False
    ) -> bool:
        """Returns false if another client has had a fence since.

        While a guarded transaction is open, Postgres raises 55006. A gateway, or the exit, disconnects it.
        """

    def release_at_exit(self, grants: Sequence[OwnGrant], *, failed: bool) -> None:
        """Releases up to `release_batch_size` leases, and disconnects their transactions."""
        for grant in grants:
            self.release(grant, failed=failed, at_exit=True)


@dataclass
class _Postponed:
    failed: bool
    unused: bool
    since: float = field(default_factory=clock)
    due: float = field(default_factory=lambda: clock() + MIN_PAUSE)
    # What the last try has found. None after a failed request.
    usage: Usage | None = None
    has_warned: bool = False


class Releaser:
    """The releases of one service in one process. One thread repeats those that are postponed."""

    def __init__(self, service: ReleaseService) -> None:
        self._service = service
        self._postponed: dict[OwnGrant, _Postponed] = {}
        self._finished: weakref.WeakSet[OwnGrant] = weakref.WeakSet()
        self._running = threading.Lock()
        self._alarm = threading.Event()

    def release(self, grant: OwnGrant, *, failed: bool, unused: bool, may_be_in_use: bool) -> bool:
        with grant.releasing:
            if grant in self._finished or grant.state is State.RELEASED:
                return True
            try:
                # Postgres would wait for half a second before it reports the open transaction.
                usage = _usage(grant) if may_be_in_use else Usage.NONE
                if usage is Usage.READ:
                    return self._release_after_reader(grant, failed)
                if usage is Usage.WRITTEN and (grant.is_job or self._would_lose_write(grant, failed)):
                    raise open_transaction(grant)
                return self._release_now(grant, failed, unused)
            except Exception as error:
                if is_outage(error):
                    self._service.failed_at = clock()
                    self.postpone(grant, failed=failed, unused=unused)
                raise

    def postpone(self, grant: OwnGrant, *, failed: bool, unused: bool = False) -> None:
        self._postponed[grant] = _Postponed(failed, unused)
        self._alarm.set()
        if self._running.acquire(blocking=False):
            try:
                in_thread(self._run, "fencegate releaser")
            except RuntimeError:  # The interpreter exits, and that releases the lease.
                self._running.release()

    def hurry(self, fences: Sequence[str], caller: object) -> list[OwnGrant]:
        """Tries the postponed releases of these fences now. Returns the caller's that are still in use."""
        grants = [grant for grant in list(self._postponed) if not set(grant.fences).isdisjoint(fences)]
        return [grant for grant in grants if self._is_in_use(grant) and grant.caller == caller]

    def withdraw(self, grant: OwnGrant) -> bool:
        """Gives up a postponed release, if the lease can go on. Returns whether it can."""
        with grant.releasing:
            postponed = self._postponed.get(grant)
            if postponed is None or postponed.usage is not Usage.READ or grant.is_job:
                return False
            self._finish(grant)
            return True

    def wait_for(self, grant: OwnGrant, seconds: float) -> None:
        """Waits until the caller's last lease is released, or raises LockHeld."""
        end = clock() + min(seconds, OWN_TRANSACTION_TIMEOUT)
        while self._is_in_use(grant):
            if clock() >= end:
                raise LockHeld(
                    f'this thread or task still holds the lock "{grant.name}": a transaction of its last '
                    "block is open. Commit it or roll it back, then lock again"
                )
            time.sleep(0.05)

    def release_all(self, end: float) -> None:
        """Releases the postponed and the held leases, and disconnects their transactions."""
        renewer, has_crashed = self._service.renewer.get(), hasattr(sys, "last_value")
        held = (grant for grant in renewer.grants() if grant.state is State.HELD)
        failures = {grant: has_crashed or grant.is_job for grant in held}
        failures |= {grant: postponed.failed for grant, postponed in self._postponed.copy().items()}
        remaining, cause = len(failures), f"the exit waits for only {EXIT_TIMEOUT:g} seconds"
        try:
            for batch in _batches(failures, self._service.release_batch_size):
                if clock() >= end:
                    break
                for grant in batch:
                    renewer.remove(grant)
                    self._finish(grant)
                self._service.release_at_exit(batch, failed=failures[batch[0]])
                remaining -= len(batch)
        except Exception as error:
            cause = message(error)
        if remaining:
            logger.warning(
                "could not release the locks at the exit, they end with their ttl (%d of %d): %s",
                remaining,
                len(failures),
                cause,
            )

    def _would_lose_write(self, grant: OwnGrant, failed: bool) -> bool:
        """Postgres rejects a release during an open write, but a gateway would roll that write back."""
        if failed or not self._service.disconnects_writers:
            return False
        return persists(lambda: _usage(grant) is Usage.WRITTEN)

    def _release_now(self, grant: OwnGrant, failed: bool, unused: bool) -> bool:
        try:
            return self._send(grant, failed, unused)
        except Exception as error:
            if sqlstate(error) != OBJECT_IN_USE:
                raise
            if _usage(grant) is not Usage.WRITTEN:
                return self._release_after_reader(grant, failed)
            raise open_transaction(grant) from error

    def _release_after_reader(self, grant: OwnGrant, failed: bool) -> bool:
        if self._service.renewer.get().confirm(grant, REQUEST_TIMEOUT):
            grant.state = State.RELEASED
        self.postpone(grant, failed=failed)
        return grant.state is State.RELEASED

    def _send(self, grant: OwnGrant, failed: bool, unused: bool) -> bool:
        was_held = self._service.release(grant, failed=failed, unused=unused)
        if was_held:
            grant.state = State.RELEASED
        self._finish(grant)
        return was_held

    def _finish(self, grant: OwnGrant) -> None:
        self._finished.add(grant)
        self._postponed.pop(grant, None)

    def _run(self) -> None:
        while True:
            self._alarm.clear()
            for grant, postponed in self._postponed.copy().items():
                if clock() >= postponed.due:
                    self._is_in_use(grant)
            if dues := [postponed.due for postponed in self._postponed.copy().values()]:
                self._alarm.wait(min(dues) - clock())
                continue
            self._running.release()
            # A release that was postponed in this moment has found the thread running.
            if not (self._postponed and self._running.acquire(blocking=False)):
                return

    def _is_in_use(self, grant: OwnGrant) -> bool:
        """Tries a postponed release. Returns whether an open transaction still delays it."""
        with grant.releasing:
            postponed = self._postponed.get(grant)
            if postponed is None:
                return False
            try:
                postponed.usage = _usage(grant)
                if postponed.usage is Usage.NONE:
                    self._send(grant, postponed.failed, postponed.unused)
                    return False
            except Exception as error:
                postponed.usage = None
                may_pass = is_outage(error) or sqlstate(error) == OBJECT_IN_USE
                if not may_pass or clock() >= grant.deadline:
                    logger.warning("gave up the release of the lock %r: %s", grant.name, message(error))
                    del self._postponed[grant]
            now = clock()
            postponed.due = now + min(max((now - postponed.since) / 4, MIN_PAUSE), MAX_PAUSE)
            if postponed.usage and now >= grant.deadline and not postponed.has_warned:
                postponed.has_warned = True
                logger.warning(
                    "a transaction is still open long after the block of the lock %r, and the next holder "
                    "will disconnect it: commit it or close its session",
                    grant.name,
                )
            return postponed.usage is not None


def _batches(failures: Mapping[OwnGrant, bool], size: int) -> Iterator[Sequence[OwnGrant]]:
    """A lease with an open transaction comes last, and alone: its release takes half a second."""
    in_use = {grant for grant in failures if _transactions(grant).is_any_open()}
    for failed in (False, True):
        idle = (grant for grant in failures if failures[grant] == failed and grant not in in_use)
        yield from itertools.batched(idle, size, strict=False)
    yield from ([grant] for grant in in_use)


def _transactions(grant: OwnGrant) -> OpenTransactions:
    lease = grant.owner and grant.owner()
    return lease._open_transactions() if isinstance(lease, Lease) else OpenTransactions()


def open_transaction(grant: OwnGrant) -> OpenTransaction:
    return explain_open_write(
        f'commit before you release the lock "{grant.name}": a transaction that has written under it '
        f"is still open{framework_remedy()}",
        _transactions(grant),
    )


def _usage(grant: OwnGrant) -> Usage:
    return grant.store.usage(grant.tokens) if grant.store else Usage.NONE


def register_for_exit(service: ReleaseService) -> None:
    _services.add(service)


@atexit.register
def _release_all() -> None:
    exiting.set()
    end = clock() + EXIT_TIMEOUT
    # Running releases come first, because they know how their work has ended. One that hangs must leave time
    # for the other leases.
    have_finished = join_releasing_threads(end - EXIT_TIMEOUT / 2)
    _release_remaining(end)
    if not have_finished and join_releasing_threads(end):
        _release_remaining(end)


def _release_remaining(end: float) -> None:
    for service in list(_services):
        # A forked process has a renewer and a releaser of its own, without the leases of its parent.
        service.releaser.get().release_all(end)
