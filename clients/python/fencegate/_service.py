"""What the client needs from a source of leases. Postgres is one, and a gateway is the other."""

from __future__ import annotations

import math
import weakref
from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from ._renewer import Renewer
from ._threads import PerProcess

if TYPE_CHECKING:
    from ._acquisition import Acquisition
    from ._database import Database

# For how long a waiter goes on without an answer: the server may restart, or have too many connections.
LONGEST_SILENCE = 60.0


class Options(NamedTuple):
    """The checked arguments of `Client.lock`. Times are in seconds."""

    ttl: float
    wait: float
    label: str | None
    limit: int | None
    once: float | None
    max_hold: float


@dataclass(eq=False)
class Grant:
    """The tokens that a service has granted, and until when they last by this process's clock."""

    service: LockService
    fences: Sequence[str]
    tokens: Sequence[str]
    ttl: float
    deadline: float
    # The end of `max_hold`.
    limit: float = math.inf
    # Released, or certainly lost.
    is_over: bool = False
    # The deadline has passed without a renewal, and the log says so.
    is_overdue: bool = False
    is_running_job: bool = False
    # The lease that the program has. Without it, renewal ends.
    owner: weakref.ref[object] | None = None

    @property
    def name(self) -> str:
        return ", ".join(sorted(self.fences))


class LockService(ABC):
    def __init__(self, database: Database | None) -> None:
        self.database = database
        # Only grants keep the service alive, so a client that the program drops disconnects at once.
        service = weakref.proxy(self)
        self.renewer: PerProcess[Renewer] = PerProcess(lambda: Renewer(service))

    @abstractmethod
    def acquire(self, acquisition: Acquisition) -> Grant:
        """Waits for all fences of the acquisition, or raises LockHeld."""

    @abstractmethod
    def renew(self, grant: Grant, timeout: float, *, in_background: bool) -> bool:
        """Returns false if the lease is over. The renewer's thread has a connection of its own."""

    def renew_many(self, grants: Sequence[Grant], timeout: float) -> Collection[Grant]:
        """Returns the grants that one request could renew. The renewer calls `renew` for the others."""
        return ()

    @abstractmethod
    def release(
        self, grant: Grant, *, failed: bool = False, unused: bool = False, at_exit: bool = False
    ) -> bool:
        """Returns false if another client has had a fence since.

        While a guarded transaction is open, Postgres raises 55006. A gateway, or the exit, disconnects it.
        """

    def close(self) -> None:
        if self.database:
            self.database.close()
