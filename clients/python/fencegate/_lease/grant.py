"""The state of a lease, and what it needs from the service that has granted it."""

import enum
import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple, Protocol

from .._threads import clock
from .transactions import OpenTransactions


class State(enum.Enum):
    # No end is known. Past its deadline, a held lease may be lost, until a late renewal shows that it is not.
    HELD = enum.auto()
    # No longer renewed: another client may have the lock.
    LOST = enum.auto()
    # Its holder has ended it, and no other client had the lock before that.
    RELEASED = enum.auto()


class Term(NamedTuple):
    """What a grant or a renewal promises. A lock service may grant another ttl than the requested one."""

    ttl: float
    deadline: float

    @classmethod
    def shortest(cls, terms: Sequence[Term]) -> Term:
        """The term of a lease with several fences."""
        return cls(min(term.ttl for term in terms), min(term.deadline for term in terms))


class RunReport(NamedTuple):
    """What the client has seen of a job whose work has returned."""

    # The work was told to stop, so it may have returned before it was done.
    failed: bool
    called_complete: bool
    transactions: OpenTransactions


class Store(Protocol):
    """The database that has the fences."""

    def is_same(self, other: Store | None) -> bool:
        """Whether both lead to one database, whatever their addresses are."""

    def verify(self, fence: str, token: str) -> None:
        """Raises the driver's error unless the database admits the token now."""

    def is_current(self, fence: str, token: str) -> bool:
        """Whether the token may write, now or after its next renewal."""

    def await_takeover(self, token: str) -> None:
        """Waits for a takeover that has terminated a session under this token."""

    def report_refusal(self, fence: str, reason: str, number: int) -> None: ...


class Grant(ABC):
    """The side of a lease that talks to its service."""

    # The fences that this process renews and releases. Another process does that for the others.
    fences: Sequence[str] = ()
    state = State.HELD
    # The end of `max_hold`.
    limit = math.inf
    # Set when `share` tells the work to stop. The renewals end once the lease lasts until this time.
    handover_ends_at: float | None = None

    @property
    @abstractmethod
    def store(self) -> Store | None:
        """None for a client that knows only a gateway."""

    @abstractmethod
    def release(self, *, failed: bool = False, unused: bool = False, may_be_in_use: bool = False) -> bool:
        """Returns false if another client has had a fence since, and true when it is called again.

        may_be_in_use: a connection that has entered the fences has an open transaction.
        """

    def keep_for(self, lease: object) -> None:
        """Begins the renewal, which lasts as long as the application keeps the lease."""

    def release_later(self, *, failed: bool) -> None:
        """Releases the fences in the background, once no transaction writes under them."""

    def renew_after_restart(self) -> bool:
        """Returns whether a refused token may be admitted now."""
        return False

    def refresh(self) -> None:
        """Queries whether the lease is lost, if it has no deadline until which it is sure to last."""

    def is_current(self, fence: str, token: str) -> bool:
        """Queries the lock service about a token that another process renews. True if there is no service."""
        return True

    def may_be_lost(self) -> bool:
        return self.state is not State.HELD or self.handover_ends_at is not None or clock() >= self.limit

    def lose(self) -> None:
        if self.state is State.HELD:
            self.state = State.LOST
