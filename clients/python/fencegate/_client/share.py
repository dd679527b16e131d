"""Sharing fences among workers. A slot makes this process a member of a group, and each fence has an owner.

fencegate.share only advises. The leases decide who may write, so no mistake here lets a stale write through.
"""

import asyncio
import inspect
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

from .._errors import LeaseLost, LockHeld, is_outage, logger, message
from .._lease.context import context_without_leases, unguarded
from .._lease.lease import Lease
from .._lease.returned import check_result
from .._service.acquisition import STOP_POLL_INTERVAL
from .._threads import clock, in_thread, wait_in_thread
from . import leader
from .blocks import Lock
from .options import require_name
from .work import finished

type Names = Iterable[str] | Callable[[], Iterable[str] | Awaitable[Iterable[str]]]

# Between two polls, between two calls of work that returns, and after the first failure of the work.
PAUSE = 1.0
# How many acquisitions and releases run at once. Through a gateway, each needs a connection.
MAX_REQUESTS = 4


class _Backoff(NamedTuple):
    """The pause after a failure.

    The fence does not count toward the quota meanwhile. It is free, so another member could count it, too,
    and then no member would have room for a healthy fence.
    """

    pause: float
    until: float


def share(slots: Lock, names: Names, lock: Callable[[str], Lock], work: Callable[[Lease], Any]) -> None:
    turns = threading.Semaphore(MAX_REQUESTS)
    member = _Member(slots, lambda name, backoffs: _ThreadOwner(lock(name), work, backoffs, turns))

    def read_names() -> None:
        with member.reading_names():
            member.set_names(names() if callable(names) else names)

    def take_part(slot: Lease) -> None:
        while not (slots._is_stopped() or slot.lost):
            with member.balancing():
                if member.keep(member.request_quota(slot)):
                    member.acquire(member.request_free(slot))
            end = clock() + PAUSE
            # Not `stop.wait`, which takes the event's mutex: `stop.set` in a signal handler could deadlock.
            while clock() < end and not slots._is_stopped():
                time.sleep(STOP_POLL_INTERVAL)
            if callable(names) and not slots._is_stopped():
                read_names()

    read_names()
    try:
        leader.lead(slots, take_part, all_threads=False)
    finally:
        end = clock() + slots._options.ttl
        for owner in member.leave():
            owner.thread.join(max(0, end - clock()))


async def share_async(
    slots: Lock, names: Names, lock: Callable[[str], Lock], work: Callable[[Lease], Awaitable[Any]]
) -> None:
    turns = asyncio.Semaphore(MAX_REQUESTS)
    member = _Member(slots, lambda name, backoffs: _TaskOwner(lock(name), work, backoffs, turns))

    async def read_names() -> None:
        with member.reading_names():
            given = names() if callable(names) else names
            member.set_names(await given if inspect.isawaitable(given) else given)

    async def take_part(slot: Lease) -> None:
        while True:
            with member.balancing():
                if member.keep(await wait_in_thread(partial(member.request_quota, slot))):
                    member.acquire(await wait_in_thread(partial(member.request_free, slot)))
            await asyncio.sleep(PAUSE)
            if callable(names):
                await read_names()

    await read_names()
    try:
        await leader.lead_async(slots, take_part, all_threads=False)
    finally:
        if tasks := [owner.task for owner in member.leave()]:
            await asyncio.wait(tasks, timeout=slots._options.ttl)


class _Member[Owner: _Owner]:
    """The names and the fences of one call of `share`. It keeps them while it campaigns for a new slot."""

    def __init__(self, slots: Lock, start_owner: Callable[[str, dict[str, _Backoff]], Owner]) -> None:
        self._group, self._service, self._start_owner = slots.name, slots._service, start_owner
        self._names: frozenset[str] = frozenset()
        self._has_names = False
        # From the oldest to the newest.
        self._owners: dict[str, Owner] = {}
        # Those that were stopped, and whose work may still run.
        self._leaving: list[Owner] = []
        self._backoffs: dict[str, _Backoff] = {}

    @contextmanager
    def reading_names(self) -> Iterator[None]:
        try:
            with unguarded():
                yield
        except Exception as error:
            if not self._has_names:
                raise
            logger.warning("keeping the last names of the group %r: %s", self._group, message(error))

    def set_names(self, given: Any) -> None:
        if isinstance(given, str):
            raise TypeError("names must be a list of names, not one string")
        names = frozenset(given)
        for name in names:
            require_name(name)
        for name in self._names - names:
            self._backoffs.pop(name, None)
        self._names, self._has_names = names, True

    @contextmanager
    def balancing(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if not is_outage(error):
                raise
            logger.warning("could not balance the group %r: %s", self._group, message(error))

    def request_quota(self, slot: Lease) -> int | None:
        return self._service.share(slot.name, len(self._names), 0, ()).quota

    def request_free(self, slot: Lease) -> Collection[str]:
        pausing = (name for name, backoff in self._backoffs.copy().items() if clock() < backoff.until)
        others = self._names.difference(self._owners, pausing)
        return self._service.share(slot.name, len(self._names), len(self._owners), others).free

    def keep(self, quota: int | None) -> bool:
        """Keeps the oldest fences, and returns whether there is room for more.

        Without a quota it keeps all: after an outage, the slot's renewal may still be on its way.
        """
        kept = [name for name, owner in self._owners.items() if name in self._names and owner.has_fence()]
        self._stop(self._owners.keys() - kept[:quota])
        return quota is not None and len(kept) < quota

    def acquire(self, free: Iterable[str]) -> None:
        for name in free:
            self._owners[name] = self._start_owner(name, self._backoffs)

    def leave(self) -> list[Owner]:
        """Call it after the slot's release, so that the others have room for each fence that becomes free."""
        self._stop(list(self._owners))
        return self._leaving

    def _stop(self, names: Iterable[str]) -> None:
        for name in names:
            owner = self._owners.pop(name)
            self._leaving.append(owner)
            owner.stop()
        self._leaving = [owner for owner in self._leaving if owner.is_alive()]


class _Owner(ABC):
    """Acquires one fence, and runs its work until it fails, or the fence has to move or is lost."""

    def __init__(self, lock: Lock, work: Callable[[Lease], Any], backoffs: dict[str, _Backoff]) -> None:
        self._lock, self._work, self._backoffs = lock, work, backoffs
        # Set while the work runs, or waits for its next call.
        self._lease: Lease | None = None
        self._stopped = threading.Event()

    @abstractmethod
    def is_alive(self) -> bool: ...

    def has_fence(self) -> bool:
        """Also true during the acquisition and the release."""
        lease = self._lease
        return self.is_alive() and not (lease and lease._is_lost())

    def stop(self) -> None:
        """The work sees a loss, but can write until it returns. If it does not return, its lease expires."""
        self._stopped.set()
        if lease := self._lease:
            lease._grant.lose()

    @contextmanager
    def _working(self, lease: Lease) -> Iterator[None]:
        self._lease = lease
        try:
            yield
        except LeaseLost as error:
            # With `lease.check`, that is how healthy work responds to a stop.
            if not self._stopped.is_set() or lease._was_refused() or lease.name not in error.fences:
                raise
        finally:
            self._lease = None

    @contextmanager
    def _logging_failure(self) -> Iterator[None]:
        """A failure of the work is followed by a pause. A loss or an outage is not."""
        name, ttl, began = self._lock.name, self._lock._options.ttl, clock()
        last = self._backoffs.pop(name, None)
        try:
            yield
        except Exception as error:
            is_own_outage = is_outage(error) and self._lock._service.has_failed_since(began)
            if is_own_outage or isinstance(error, LeaseLost):
                logger.warning("the work for %r was interrupted: %s", name, message(error))
                return
            pause = max(PAUSE, min(2 * last.pause, ttl)) if last and clock() < began + ttl else PAUSE
            self._backoffs[name] = _Backoff(pause, clock() + pause)
            restart = "" if self._stopped.is_set() else f", and restarts in {pause:g} s"
            logger.exception("the work for %r has failed%s", name, restart)


class _ThreadOwner(_Owner):
    def __init__(
        self,
        lock: Lock,
        work: Callable[[Lease], Any],
        backoffs: dict[str, _Backoff],
        turns: threading.Semaphore,
    ) -> None:
        super().__init__(lock, work, backoffs)
        self._turns = turns
        self.thread = in_thread(self._hold, f"fencegate {lock.name}")

    def is_alive(self) -> bool:
        return self.thread.is_alive()

    def _hold(self) -> None:
        with self._logging_failure(), ExitStack() as turn_of_release, ExitStack() as block:
            with self._turns:
                if self._stopped.is_set():
                    return
                try:
                    lease = block.enter_context(self._lock)
                except LockHeld:  # Another member was faster.
                    return
            block.callback(turn_of_release.enter_context, self._turns)
            with self._working(lease):
                while not (self._stopped.is_set() or lease.lost):
                    finished(self._work, self._work(lease))
                    self._stopped.wait(PAUSE)


class _TaskOwner(_Owner):
    def __init__(
        self,
        lock: Lock,
        work: Callable[[Lease], Any],
        backoffs: dict[str, _Backoff],
        turns: asyncio.Semaphore,
    ) -> None:
        super().__init__(lock, work, backoffs)
        self._turns = turns
        self._is_releasing = False
        self.task = asyncio.create_task(
            self._run(), name=f"fencegate {lock.name}", context=context_without_leases()
        )

    def is_alive(self) -> bool:
        return not self.task.done()

    def stop(self) -> None:
        """The task is cancelled only once, or its work could not clean up. After a loss, the lock does it."""
        is_lost = self._lease is not None and self._lease._is_lost()
        super().stop()
        if not (is_lost or self._is_releasing):
            self._lock._stop_watching()
            self.task.cancel()

    async def _run(self) -> None:
        with self._logging_failure():
            await self._hold()

    async def _hold(self) -> None:
        async with AsyncExitStack() as turn_of_release, AsyncExitStack() as block:
            async with self._turns:
                try:
                    lease = await block.enter_async_context(self._lock)
                except LockHeld:  # Another member was faster.
                    return
            block.push_async_callback(self._begin_release, turn_of_release)
            with self._working(lease):
                while not (self._stopped.is_set() or lease.lost):
                    check_result(self._work, await self._work(lease))
                    await asyncio.sleep(0 if self._stopped.is_set() else PAUSE)

    async def _begin_release(self, turn_of_release: AsyncExitStack) -> None:
        self._is_releasing = True
        self._lock._stop_watching()
        await turn_of_release.enter_async_context(self._turns)
