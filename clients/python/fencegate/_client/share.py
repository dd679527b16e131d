"""Sharing fences among workers. A slot makes this process a member of a group, and each fence has an owner.

fencegate.share only advises. The leases decide who may write, so no mistake here lets a stale write through.
"""

import asyncio
import contextvars
import inspect
import math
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
from .._service.service import ShareRequest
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
# A dead member counts for half of its slot's ttl, so a long ttl must not apply to the slot.
MAX_SLOT_TTL = 30.0
# After all its work has failed, a member sits out for this many of its slot's ttls.
SIT_OUT_TTLS = 10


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
    database, has_left = slots._service.database, threading.Event()

    def read_names() -> None:
        with member.reading_names():
            if database:
                database.prepare()
            member.set_names(names() if callable(names) else names, expires=callable(names))

    def follow_names() -> None:
        with _ending_thread(slots):
            while not has_left.wait(PAUSE):
                read_names()

    def take_part(slot: Lease) -> None:
        while not (slots._is_stopped() or slot.lost):
            with member.balancing():
                if member.keep(member.request_quota(slot)):
                    member.acquire(member.request_free(slot))
            end = clock() + PAUSE
            # Not `stop.wait`, which takes the event's mutex: `stop.set` in a signal handler could deadlock.
            while clock() < end and not slots._is_stopped():
                time.sleep(STOP_POLL_INTERVAL)

    read_names()
    try:
        if callable(names):  # In a thread of its own, so that the member notices if the function hangs.
            in_thread(partial(contextvars.copy_context().run, follow_names), f"fencegate {slots.name}")
        leader.lead(member.slots, take_part, all_threads=False)
    finally:
        has_left.set()
        end = clock() + slots._options.ttl
        for owner in member.leave():
            owner.thread.join(max(0, end - clock()))


async def share_async(
    slots: Lock, names: Names, lock: Callable[[str], Lock], work: Callable[[Lease], Awaitable[Any]]
) -> None:
    turns = asyncio.Semaphore(MAX_REQUESTS)
    member = _Member(slots, lambda name, backoffs: _TaskOwner(lock(name), work, backoffs, turns))
    database = slots._service.database

    async def read_names() -> None:
        with member.reading_names():
            if database:
                await database.prepare_async()
            given = names() if callable(names) else names
            member.set_names(await given if inspect.isawaitable(given) else given, expires=callable(names))

    async def follow_names() -> None:
        while callable(names):
            await asyncio.sleep(PAUSE)
            await read_names()

    async def take_part(slot: Lease) -> None:
        while True:
            with member.balancing():
                if member.keep(await wait_in_thread(partial(member.request_quota, slot))):
                    member.acquire(await wait_in_thread(partial(member.request_free, slot)))
            await asyncio.sleep(PAUSE)

    await read_names()
    follower = asyncio.create_task(follow_names(), name=f"fencegate {slots.name}")
    try:
        await leader.lead_async(member.slots, take_part, all_threads=False)
    finally:
        follower.cancel()
        await asyncio.wait([follower, *(owner.task for owner in member.leave())], timeout=slots._options.ttl)


@contextmanager
def _ending_thread(lock: Lock) -> Iterator[None]:
    try:
        yield
    finally:
        if database := lock._service.database:
            database.end_thread()


class _Member[Owner: _Owner]:
    """The names and the fences of one call of `share`. It keeps them while it campaigns for a new slot."""

    def __init__(self, slots: Lock, start_owner: Callable[[str, dict[str, _Backoff]], Owner]) -> None:
        self._group, self._service, self._start_owner = slots.name, slots._service, start_owner
        self._slot_ttl = min(slots._options.ttl, MAX_SLOT_TTL)
        self.slots = slots._with_options(ttl=self._slot_ttl)
        self._names: frozenset[str] = frozenset()
        self._has_names = False
        self._names_expire_at = math.inf
        # The end of the last time that it sat out for its failures.
        self._sits_out_until = -math.inf
        self._sits_out = False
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

    def set_names(self, given: Any, *, expires: bool) -> None:
        if isinstance(given, str):
            raise TypeError("names must be a list of names, not one string")
        names = frozenset(given)
        for name in names:
            require_name(name)
        for name in self._names - names:
            self._backoffs.pop(name, None)
        self._names, self._has_names = names, True
        if expires:
            self._names_expire_at = clock() + PAUSE + self._slot_ttl

    @contextmanager
    def balancing(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if not is_outage(error):
                raise
            logger.warning("could not balance the group %r: %s", self._group, message(error))

    def request_quota(self, slot: Lease) -> int | None:
        self._decide_whether_to_sit_out()
        return self._service.share(ShareRequest(slot.name, len(self._names), 0, (), self._sits_out)).quota

    def request_free(self, slot: Lease) -> Collection[str]:
        pausing = (name for name, backoff in self._backoffs.copy().items() if clock() < backoff.until)
        others = self._names.difference(self._owners, pausing)
        request = ShareRequest(slot.name, len(self._names), len(self._owners), others, self._sits_out)
        return self._service.share(request).free

    def _decide_whether_to_sit_out(self) -> None:
        """A member that sits out keeps its fences, and takes free ones. The others leave no room for it."""
        now = clock()
        # After it has sat out, the others need time to give it fences again.
        if now > self._sits_out_until + self._slot_ttl and self._has_only_failing_work():
            self._sits_out_until = now + SIT_OUT_TTLS * self._slot_ttl
        has_old_names = now > self._names_expire_at
        sits_out = has_old_names or now < self._sits_out_until
        if sits_out and not self._sits_out:
            cause = "its names are out of date" if has_old_names else "all its work fails"
            logger.warning("this member leaves its part of the group %r to others: %s", self._group, cause)
        self._sits_out = sits_out

    def _has_only_failing_work(self) -> bool:
        """Whether the pause of one fence has grown to a ttl, and no other fence is served."""
        pauses = (backoff.pause for backoff in self._backoffs.copy().values() if clock() < backoff.until)
        is_serving = any(owner.has_fence() and not owner.is_retry() for owner in self._owners.copy().values())
        return not is_serving and any(pause >= self._slot_ttl for pause in pauses)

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
        self._retry_ends_at = clock() + lock._options.ttl if lock.name in backoffs else -math.inf

    @abstractmethod
    def is_alive(self) -> bool: ...

    def has_fence(self) -> bool:
        """Also true during the acquisition and the release."""
        lease = self._lease
        return self.is_alive() and not (lease and lease._is_lost())

    def is_retry(self) -> bool:
        """Whether the last attempt has failed, and this one has not yet lasted for a ttl."""
        return clock() < self._retry_ends_at

    def stop(self) -> None:
        """The work sees a loss, but has a ttl for its last writes. After that, its lease expires."""
        self._stopped.set()
        if lease := self._lease:
            lease._hand_over(self._lock._options.ttl)

    @contextmanager
    def _working(self, lease: Lease) -> Iterator[None]:
        lease._expect_handover()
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
        with (
            self._logging_failure(),
            _ending_thread(self._lock),
            ExitStack() as turn_of_release,
            ExitStack() as block,
        ):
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
