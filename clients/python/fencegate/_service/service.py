"""What the client needs from a source of leases. Postgres is one, and a gateway is the other."""

from __future__ import annotations

import threading
import time
import weakref
from abc import abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from .._connection.connection import REQUEST_TIMEOUT
from .._errors import lost_answer
from .._lease.grant import Grant, State
from .._lease.lease import Lease, without_gateway
from .._rows.request import RowRequest, RowResponse, Send
from .._threads import PerProcess, clock, in_thread, join_at_exit
from .database import Database
from .holder import Holder
from .own_grant import OwnGrant
from .releaser import Releaser, ReleaseService, register_for_exit
from .renewer import RenewalService, Renewer
from .waiter import Waiter

# For how long a waiter goes on without an answer: the server may restart, or have too many connections.
LONGEST_SILENCE = 60.0
# How many abandoned requests of a client wait for the end of an outage, each in a thread.
MAX_PENDING_UNDOS = 16
UNDO_PAUSE = 0.5


class ShareRequest(NamedTuple):
    """The arguments of fencegate.share."""

    slot: str
    total: int
    held: int
    candidates: Collection[str]
    sits_out: bool


class Advice(NamedTuple):
    """What fencegate.share tells a member of a group."""

    quota: int | None
    free: Sequence[str]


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


class LockService(RenewalService, ReleaseService):
    def __init__(self, database: Database | None) -> None:
        self.database = database
        # Only grants keep the service alive, so a client that the program drops disconnects at once.
        service = weakref.proxy(self)
        self.renewer = PerProcess(lambda: Renewer(service))
        self.releaser = PerProcess(lambda: Releaser(service))
        self._pending_undos = threading.Semaphore(MAX_PENDING_UNDOS)
        register_for_exit(self)

    def has_failed_since(self, time: float) -> bool:
        """Whether the client or the guard has seen a connection fail."""
        return self.failed_at >= time or bool(self.database and self.database.failed_at >= time)

    @abstractmethod
    def has_lost_answer_since(self, time: float) -> bool:
        """Whether an acquisition since then may have been granted, although its caller got no lease."""

    @abstractmethod
    def acquire(self, waiter: Waiter) -> OwnGrant:
        """Waits for all fences of the waiter, or raises LockHeld."""

    def needs_undo(self, waiter: Waiter, error: BaseException) -> bool:
        """Whether an outage has ended the wait, after a request that may have been granted.

        A late undo would hold the lock of a job for a moment, and another client would skip that job.
        """
        is_outage = lost_answer(error) and not waiter.options.is_job
        return is_outage and self.has_lost_answer_since(waiter.began)

    def undo(self, waiter: Waiter, ask_again: Callable[[], OwnGrant | None]) -> None:
        """Releases the lease that an abandoned request may have got. Others would wait for its whole ttl."""
        expiry, pending = clock() + waiter.options.ttl, self._pending_undos

        def attempt() -> bool:
            """Returns false in an outage."""
            try:
                if grant := ask_again():
                    self.release(grant, unused=True)
            except Exception as error:
                return not lost_answer(error)
            return True

        def run() -> None:
            if not (attempt() or waiter.options.is_job):
                with suppress(RuntimeError):  # The exit waits for the first try, but not for an outage.
                    in_thread(repeat)

        def repeat() -> None:
            if not pending.acquire(blocking=False):
                return
            while clock() < expiry and not attempt():
                time.sleep(UNDO_PAUSE)
            pending.release()

        with suppress(RuntimeError):
            join_at_exit(in_thread(run))

    @abstractmethod
    def holder(self, fence: str) -> Holder | None:
        """Returns None if the fence is not held."""

    @abstractmethod
    def share(self, request: ShareRequest) -> Advice:
        """Calls fencegate.share."""

    @abstractmethod
    def is_current(self, fence: str, token: str) -> bool:
        """Whether the token may write, now or after its next renewal."""

    def keep(self, grant: OwnGrant) -> None:
        """Renews the grant in the background from now on."""
        self.renewer.get().add(grant)

    def renew_after_restart(self, grant: OwnGrant) -> bool:
        """Lets the grant's tokens write again after a restart of Postgres. Returns whether that worked."""
        return self.renewer.get().renew(grant, REQUEST_TIMEOUT, in_background=False)

    def end(self, grant: OwnGrant, *, failed: bool, unused: bool, may_be_in_use: bool) -> bool:
        """Stops the grant's renewals, and releases it by the rules of releaser.py."""
        self.renewer.get().remove(grant)
        return self.releaser.get().release(grant, failed=failed, unused=unused, may_be_in_use=may_be_in_use)

    def end_later(self, grant: OwnGrant, *, failed: bool) -> None:
        """Releases the grant in the background."""
        self.releaser.get().postpone(grant, failed=failed)

    def request_rows(self, lease: Lease, request: RowRequest, leases: Mapping[str, Lease]) -> RowResponse:
        return without_gateway(lease, request, leases)

    def row_reader(self) -> Send:
        """Returns a function that reads rows without a lease."""
        raise TypeError("table needs a gateway: Client(gateway=URL)")

    def close(self) -> None:
        if self.database:
            self.database.close()
