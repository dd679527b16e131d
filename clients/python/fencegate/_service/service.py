"""What the client needs from a source of leases. Postgres is one, and a gateway is the other."""

from __future__ import annotations

import math
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from .._connection.connection import REQUEST_TIMEOUT
from .._lease.grant import Grant, State, Term
from .._lease.lease import Lease, without_gateway
from .._rows.request import RowRequest, RowResponse
from .._threads import PerProcess, clock
from .database import Database
from .holder import Holder
from .releaser import Releaser, register_for_exit
from .renewer import Renewer

if TYPE_CHECKING:
    from .acquisition import Acquisition

# For how long a waiter goes on without an answer: the server may restart, or have too many connections.
LONGEST_SILENCE = 60.0
# The part of its ttl after which a lease is renewed. The rest is the time for retries.
RENEW_AFTER = 1 / 3
# How many abandoned requests of a client wait for the end of an outage, each in a thread.
MAX_PENDING_UNDOS = 16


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


class Advice(NamedTuple):
    """What fencegate.share tells a member of a group."""

    quota: int | None
    free: Sequence[str]


class OwnGrant(Grant):
    """Tokens that this process renews and releases, and until when they last by its clock."""

    def __init__(
        self, service: LockService, fences: Sequence[str], tokens: Sequence[str], ttl: float, deadline: float
    ) -> None:
        self.service, self.fences, self.tokens = service, fences, tokens
        self.ttl, self.deadline = ttl, deadline
        # The thread or task that has acquired it.
        self.caller: object = None
        # The lease of a job's block: an exit in the middle of it is a failure.
        self.is_job = False
        # The verdict on a job, from a gateway's response to its release.
        self.run_succeeded: bool | None = None
        self.run_reason: str | None = None
        # The lease that the application has. Without it, renewal ends.
        self.owner: weakref.ref[object] | None = None
        # One release at a time, by the caller or in the background.
        self.releasing = threading.Lock()
        # For each batch of its fences that Postgres has released: whether the lease was still held.
        self.released_batches: list[bool] = []

    @property
    def name(self) -> str:
        return ", ".join(sorted(self.fences))

    @property
    def store(self) -> Database | None:
        return self.service.database

    def extend(self, term: Term) -> None:
        # Concurrent renewals can be answered out of order.
        if term.deadline > self.deadline or term.ttl != self.ttl:
            self.ttl, self.deadline = term

    def renewal_time(self) -> float:
        """When the next renewal is due. For a new grant, the ttl counts from before the request."""
        return self.deadline - self.ttl + self.ttl * RENEW_AFTER

    def is_due(self) -> bool:
        return clock() > self.renewal_time()

    def keep_for(self, lease: object) -> None:
        self.owner = weakref.ref(lease)
        self.service.renewer.get().add(self)

    def may_be_lost(self) -> bool:
        return super().may_be_lost() or clock() >= self.deadline

    def is_current(self, fence: str, token: str) -> bool:
        return self.service.is_current(fence, token)

    def renew_after_restart(self) -> bool:
        return self.service.renew_after_restart(self)

    def release(self, *, failed: bool = False, unused: bool = False, may_be_in_use: bool = False) -> bool:
        self.service.renewer.get().remove(self)
        releaser = self.service.releaser.get()
        return releaser.release(self, failed=failed, unused=unused, may_be_in_use=may_be_in_use)

    def release_later(self, *, failed: bool) -> None:
        self.service.releaser.get().postpone(self, failed=failed)


class AdoptedGrant(Grant):
    """The lease of another process, which renews and releases it."""

    def __init__(self, database: Database | None) -> None:
        self._database = database

    @property
    def store(self) -> Database | None:
        return self._database

    def release(self, *, failed: bool = False, unused: bool = False, may_be_in_use: bool = False) -> bool:
        self.state = State.RELEASED
        return True


class LockService(ABC):
    # Whether a release ends the open transactions under the lease, in place of failing.
    disconnects_writers = False
    # How many fences one request releases.
    release_batch_size = 1

    def __init__(self, database: Database | None) -> None:
        self.database = database
        # Only grants keep the service alive, so a client that the program drops disconnects at once.
        service = weakref.proxy(self)
        self.renewer: PerProcess[Renewer] = PerProcess(lambda: Renewer(service))
        self.releaser: PerProcess[Releaser] = PerProcess(Releaser)
        # When a release or a request for rows has last failed because of its connection.
        self.failed_at = -math.inf
        self.pending_undos = threading.Semaphore(MAX_PENDING_UNDOS)
        register_for_exit(self)

    def has_failed_since(self, time: float) -> bool:
        """Whether the client or the guard has seen a connection fail."""
        return self.failed_at >= time or bool(self.database and self.database.failed_at >= time)

    @abstractmethod
    def has_lost_answer_since(self, time: float) -> bool:
        """Whether an acquisition since then may have been granted, although its caller got no lease."""

    @abstractmethod
    def acquire(self, acquisition: Acquisition) -> OwnGrant:
        """Waits for all fences of the acquisition, or raises LockHeld."""

    @abstractmethod
    def holder(self, fence: str) -> Holder | None:
        """Returns None if the fence is not held."""

    @abstractmethod
    def share(self, slot: str, total: int, held: int, candidates: Collection[str]) -> Advice:
        """Calls fencegate.share."""

    @abstractmethod
    def is_current(self, fence: str, token: str) -> bool:
        """Whether the token may write, now or after its next renewal."""

    @abstractmethod
    def renew(self, grant: OwnGrant, timeout: float, *, in_background: bool) -> Term | None:
        """Returns None if the lease is over. The renewer's thread has a connection of its own."""

    def renew_after_restart(self, grant: OwnGrant) -> bool:
        """Lets the grant's tokens write again after a restart of Postgres. Returns whether that worked."""
        return self.renewer.get().renew(grant, REQUEST_TIMEOUT, in_background=False)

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

    def request_rows(self, lease: Lease, request: RowRequest, leases: Mapping[str, Lease]) -> RowResponse:
        return without_gateway(lease, request, leases)

    def close(self) -> None:
        if self.database:
            self.database.close()
