"""One thread schedules the renewals of a client: in batches for Postgres, side by side for a gateway."""

from __future__ import annotations

import functools
import math
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress

from .._connection.connection import keep_watchdog
from .._errors import logger, message
from .._lease.grant import State, Term
from .._threads import Worker, WorkerPool, clock, native_lock
from . import takeovers
from .database import Database
from .own_grant import OwnGrant

# Each has a thread and a connection. At the default ttl, they keep 400 leases whose renewals take 2.5 s.
MAX_CONCURRENT_RENEWALS = 64
# Timers stop while the machine sleeps, so the thread reads the clock at least this often.
MAX_PAUSE = 0.25


class RenewalService(ABC):
    """The part of a `LockService` that sends the renewer's requests."""

    database: Database | None

    @abstractmethod
    def renew(self, grant: OwnGrant, timeout: float, *, in_background: bool) -> Term | None:
        """Returns None if the lease is over. The renewer's thread has a connection of its own."""

    def renew_many(self, grants: Sequence[OwnGrant], timeout: float) -> Mapping[OwnGrant, Term]:
        """Returns the grants that one request could renew. The renewer calls `renew` for the others."""
        return {}

    def concurrent_renewals(self, grant: OwnGrant) -> Sequence[Callable[[], Term | None]]:
        """The requests of one renewal, if they may run beside all others. They take the place of `renew`."""
        return []

    def prepare_renewal_thread(self, timeout: float) -> bool:
        """Returns false if this thread should leave `concurrent_renewals` to the others for now."""
        return True

    def end_renewal_thread(self) -> None:
        """Closes the connections that this thread has kept for `concurrent_renewals`."""


class Renewer:
    """Renews a lease when it is due, and after a failure every twentieth of its ttl."""

    def __init__(self, service: RenewalService) -> None:
        self._service = service
        self._due: dict[OwnGrant, float] = {}
        self._worker = Worker(self._step, lambda: self._due)
        self._pool = WorkerPool(MAX_CONCURRENT_RENEWALS, lambda: self._due, self._end_thread, self._get_ready)
        # The `renewal_timeout` of the latest round.
        self._timeout = 1.0
        # Those whose deadline has passed without a renewal. The log says so once.
        self._overdue: weakref.WeakSet[OwnGrant] = weakref.WeakSet()
        self._next_poll = clock() + takeovers.POLL_INTERVAL

    def grants(self) -> list[OwnGrant]:
        return list(self._due)

    def add(self, grant: OwnGrant) -> None:
        self._due[grant] = due = grant.renewal_time()
        self._worker.start()
        self._wake_for(due)

    def remove(self, grant: OwnGrant) -> None:
        grant.lose()
        self._due.pop(grant, None)

    def renew(self, grant: OwnGrant, timeout: float, *, in_background: bool) -> bool:
        """Renews one lease now, and returns whether that worked."""
        try:
            term = self._service.renew(grant, timeout, in_background=in_background)
        except Exception as error:
            self._failed([grant], error)
            return False
        if term:
            self._renewed(grant, term)
        else:
            self._lost(grant)
        return term is not None

    def confirm(self, grant: OwnGrant, timeout: float) -> bool:
        """Renews a lease for the last time. Returns whether it has lasted, or raises the request's error."""
        term = self._service.renew(grant, timeout, in_background=False)
        if term:
            self._renewed(grant, term)
        return term is not None

    def _step(self) -> float | None:
        schedule, now = self._due.copy(), clock()
        if not schedule:
            return None
        keep_watchdog()
        if (first := min(schedule.values())) > now:
            if now >= self._next_poll:
                self._poll_for_takeovers(schedule)
            return min(first - clock(), MAX_PAUSE)
        # Those that are due soon join the batch.
        soon = [grant for grant, due in schedule.items() if due <= now + min(grant.ttl / 25, 1)]
        grants = sorted(filter(self._is_wanted, soon), key=schedule.__getitem__)
        timeout = self._timeout = renewal_timeout(schedule)
        rest = self._renew_batch(grants, timeout)
        end = clock() + MAX_PAUSE
        for grant in rest:
            if requests := self._service.concurrent_renewals(grant):
                self._start_renewal(grant, requests)
            elif grant.state is State.HELD:
                self.renew(grant, timeout, in_background=True)
            if clock() > end:  # A fence whose row is locked may not hold up the next batch.
                break
        return 0

    def _start_renewal(self, grant: OwnGrant, requests: Sequence[Callable[[], Term | None]]) -> None:
        """The thread that gets the last response schedules the next renewal."""
        results: list[Term | Exception | None] = []
        mutex = native_lock()

        def send(request: Callable[[], Term | None]) -> None:
            result: Term | Exception | None
            try:
                result = request() if grant.state is State.HELD else None
            except Exception as error:
                result = error
            with mutex:
                results.append(result)
                if len(results) == len(requests):
                    self._finish_renewal(grant, results)

        self._schedule(grant, math.inf)
        for request in requests:
            self._pool.submit(functools.partial(send, request))

    def _finish_renewal(self, grant: OwnGrant, results: Sequence[Term | Exception | None]) -> None:
        errors = [result for result in results if isinstance(result, Exception)]
        if None in results or grant.state is not State.HELD:
            self._lost(grant)
        elif errors:
            self._failed([grant], errors[0])
        else:
            self._renewed(grant, Term.shortest([result for result in results if isinstance(result, Term)]))

    def _get_ready(self) -> bool:
        return self._service.prepare_renewal_thread(self._timeout)

    def _end_thread(self) -> None:
        with suppress(ReferenceError):  # The program has dropped the client, and so its connections.
            self._service.end_renewal_thread()

    def _poll_for_takeovers(self, grants: Collection[OwnGrant]) -> None:
        external = [grant for grant in grants if grant.ttl == math.inf and grant.state is State.HELD]
        if external and self._service.database:
            with suppress(Exception):  # An outage is no loss: the token has no expiry.
                takeovers.poll(self._service.database, external, renewal_timeout(grants), in_background=True)
        self._next_poll = clock() + takeovers.POLL_INTERVAL

    def _is_wanted(self, grant: OwnGrant) -> bool:
        if grant.state is State.HELD:
            if grant.owner and grant.owner() is None:
                remedy = "keep the lease that acquire() returns, or use `with`"
                logger.warning("the lock %r ends: its lease was garbage collected; %s", grant.name, remedy)
            elif clock() >= grant.limit:
                logger.error("the lock %r is no longer renewed: it was held for max_hold", grant.name)
            elif grant.handover_ends_at is None or max(grant.deadline, clock()) < grant.handover_ends_at:
                return True
        self.remove(grant)
        return False

    def _renew_batch(self, grants: Sequence[OwnGrant], timeout: float) -> list[OwnGrant]:
        """Returns those that need a request of their own."""
        try:
            renewed = self._service.renew_many(grants, timeout)
        except Exception as error:
            self._failed(grants, error)
            return []
        for grant, term in renewed.items():
            self._renewed(grant, term)
        return [grant for grant in grants if grant not in renewed]

    def _renewed(self, grant: OwnGrant, term: Term) -> None:
        grant.extend(term)
        self._overdue.discard(grant)
        self._schedule(grant, max(grant.renewal_time(), clock() + grant.ttl / 20))

    def _lost(self, grant: OwnGrant) -> None:
        was_held = grant.state is State.HELD  # Otherwise it has ended meanwhile.
        self.remove(grant)
        if was_held:
            logger.error("the lock %r was lost", grant.name)

    def _failed(self, grants: Sequence[OwnGrant], error: Exception) -> None:
        now = clock()
        for grant in grants:
            self._schedule(grant, now + grant.ttl / 20)
            if grant.deadline <= now and grant not in self._overdue:
                self._overdue.add(grant)
                logger.error(
                    "the lock %r may be lost: it was not renewed in time: %s", grant.name, message(error)
                )
        if alive := [grant for grant in grants if grant.deadline > now]:
            first = min(alive, key=lambda grant: grant.deadline)
            logger.warning(
                "could not renew the lock %r, which lasts for %.1f more seconds%s: %s",
                first.name,
                first.deadline - now,
                f", and {len(alive) - 1} others" if len(alive) > 1 else "",
                message(error),
            )

    def _schedule(self, grant: OwnGrant, due: float) -> None:
        if grant in self._due:  # A forked process does not renew the leases of its parent.
            self._due[grant] = due
            self._wake_for(due)

    def _wake_for(self, due: float) -> None:
        if due < clock() + MAX_PAUSE:
            self._worker.wake()


def renewal_timeout(grants: Collection[OwnGrant]) -> float:
    """A request that hangs has to leave time for another one, for the shortest lease, too."""
    return min(max(min(grant.ttl for grant in grants) / 4, 1), 10)
