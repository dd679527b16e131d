"""The grant of a lease that this process has acquired."""

import threading
import weakref
from collections.abc import Sequence
from typing import Protocol

from .._lease.grant import Grant, Term
from .._threads import clock
from .database import Database

# The part of its ttl after which a lease is renewed. The rest is the time for retries.
RENEW_AFTER = 1 / 3


class Grantor(Protocol):
    """What a grant needs from the `LockService` that has granted it."""

    @property
    def database(self) -> Database | None: ...

    def is_current(self, fence: str, token: str) -> bool: ...

    def keep(self, grant: OwnGrant) -> None: ...

    def renew_after_restart(self, grant: OwnGrant) -> bool: ...

    def end(self, grant: OwnGrant, *, failed: bool, unused: bool, may_be_in_use: bool) -> bool: ...

    def end_later(self, grant: OwnGrant, *, failed: bool) -> None: ...


class OwnGrant(Grant):
    """Tokens that this process renews and releases, and until when they last by its clock."""

    def __init__(
        self, service: Grantor, fences: Sequence[str], tokens: Sequence[str], ttl: float, deadline: float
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
        self.service.keep(self)

    def may_be_lost(self) -> bool:
        return super().may_be_lost() or clock() >= self.deadline

    def is_current(self, fence: str, token: str) -> bool:
        return self.service.is_current(fence, token)

    def renew_after_restart(self) -> bool:
        return self.service.renew_after_restart(self)

    def release(self, *, failed: bool = False, unused: bool = False, may_be_in_use: bool = False) -> bool:
        return self.service.end(self, failed=failed, unused=unused, may_be_in_use=may_be_in_use)

    def release_later(self, *, failed: bool) -> None:
        self.service.end_later(self, failed=failed)
