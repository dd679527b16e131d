"""Acquires a lease, from a service or from an enclosing `fencegate run`."""

import threading
import weakref
from collections.abc import Sequence
from concurrent import futures
from contextlib import ExitStack, suppress

from .._errors import Error, LockHeld, NoAnswer, Skipped
from .._lease.context import current, holder_of
from .._lease.grant import Grant
from .._lease.lease import Lease, held
from .._threads import clock, in_thread, join_at_exit
from .local_queue import local_queue
from .outer import OuterGrant, covers_period, outer_tokens
from .own_grant import OwnGrant
from .service import LockService
from .waiter import Options, Waiter

STOP_POLL_INTERVAL = 0.1

# The leases that this process has acquired: by which service, and which thread or task has called it.
_acquired: weakref.WeakKeyDictionary[Lease, tuple[LockService, object]] = weakref.WeakKeyDictionary()
# The latest of them for each fence.
_latest: weakref.WeakValueDictionary[str, Lease] = weakref.WeakValueDictionary()


class Stopped(Exception):
    """The caller's event `stop` has ended the wait."""


class Acquisition(Waiter):
    """A wait for a lock. Made by the thread or task that wants it, and run in any thread."""

    def __init__(
        self, service: LockService, fences: Sequence[str], options: Options, *, is_block: bool = True
    ) -> None:
        super().__init__(fences, options)
        self._service = service
        self._is_block = is_block
        self._caller, self._context = current(), held()
        self._mutex = threading.Lock()
        self._lease: Lease | None = None

    def run(self) -> Lease:
        """Returns the lease, or raises LockHeld."""
        for lease in self._context:
            if holder_of(lease) == self._caller and self._is_in_the_way(lease):
                raise LockHeld(f'this thread or task already holds the lock "{lease.name}"')
        tokens, grant = self._acquire()
        grant.limit = clock() + self.options.max_hold
        lease = Lease(tokens, grant, self._service.request_rows, is_job=self.options.is_job)
        with self._mutex:
            if not self.is_cancelled:
                self._lease = lease
                _acquired[lease] = self._service, self._caller
                _latest.update(dict.fromkeys(tokens, lease))
                return lease
        lease._release(unused=True)
        raise self.lock_held()

    def run_until(self, stop: threading.Event) -> Lease:
        """As `run`, but raises Stopped once the event is set, even while a request is blocked."""
        if stop.is_set():
            raise Stopped
        acquired: futures.Future[Lease] = futures.Future()

        def run() -> None:
            try:
                acquired.set_result(self.run())
            except BaseException as error:
                acquired.set_exception(error)

        thread = in_thread(run)
        try:
            # Not `stop.wait`, which takes the event's mutex: `stop.set` in a signal handler could deadlock.
            while not (stop.is_set() or acquired.done()):
                futures.wait([acquired], STOP_POLL_INTERVAL)
            if stop.is_set():
                raise Stopped
            return acquired.result()
        except BaseException:
            join_at_exit(thread)  # Its last request may still be granted.
            self.cancel()
            raise

    def cancel(self) -> None:
        """Ends the wait, from another thread. A lease that was granted in the same moment is released."""
        with self._mutex:
            self.is_cancelled = True
            lease, self._lease = self._lease, None
        self.wake()
        if interrupt := self._interrupt:
            interrupt()
        if lease:
            join_at_exit(in_thread(lambda: lease._release(unused=True)))

    def _own_lease(self) -> Lease | None:
        latest = filter(None, map(_latest.get, self.fences))
        own = (lease for lease in latest if _acquired[lease][1] == self._caller)
        with suppress(Exception):  # Comparing two databases takes a request.
            return next(filter(self._is_in_the_way, (*self._context, *own)), None)
        return None

    def _is_in_the_way(self, lease: Lease) -> bool:
        if self.options.limit or lease not in _acquired:
            return False
        if lease.tokens.keys().isdisjoint(self.fences) or (
            lease._is_lost() and not lease._awaits_end_of_job()
        ):
            return False
        database = self._service.database
        return _acquired[lease][0] is self._service or bool(database and database.is_same(lease._store()))

    def _acquire(self) -> tuple[dict[str, str], Grant]:
        wanted = self.fences
        outer = outer_tokens(self._service, self._candidates(), is_slot=bool(self.options.limit))
        if self.options.once_for is not None and outer:
            raise Error(
                f'`fencegate run` holds the lock "{wanted[0]}", so only it can record the run: give it '
                "--once-for TIME, and call the work directly"
            )
        for fence, token in outer.items():
            if self.options.once is not None and not covers_period(token, self.options.once):
                raise Error(
                    f'`fencegate run` holds the lock "{fence}", so only it can enforce the period: give it '
                    "--once with at least this period, or --once-for"
                )
        if not outer:
            grant = self._acquire_own()
            return dict(zip(grant.fences, grant.tokens, strict=True)), grant
        # All threads of the job share the lease of `fencegate run`, and have to take turns here.
        with ExitStack() as turns:
            for fence in sorted(outer):
                turns.callback(self._wait_for_turn(fence).release)
            self.fences = [] if self.options.limit else [fence for fence in wanted if fence not in outer]
            rest = self._acquire_own() if self.fences else None
            shared = OuterGrant(self._service, outer, rest, turns.pop_all().close)
        tokens = {**outer, **dict(zip(rest.fences, rest.tokens, strict=True))} if rest else outer
        return tokens if self.options.limit else {fence: tokens[fence] for fence in wanted}, shared

    def _candidates(self) -> Sequence[str]:
        """The fences that the lease may have: with a limit, one of the slots."""
        limit = self.options.limit
        return [f"{self.fences[0]}.slot-{number + 1}" for number in range(limit)] if limit else self.fences

    def _acquire_own(self) -> OwnGrant:
        grant = self._resume() or self._ask_in_turn()
        grant.caller, grant.is_job = self._caller, self._is_block and self.options.is_job
        return grant

    def _resume(self) -> OwnGrant | None:
        """Goes on with the caller's last lease, if the caller's own reading transaction delays its release.

        A new lease would have to wait for that transaction, and then disconnect it.
        """
        releaser, fences = self._service.releaser.get(), self.fences
        for last in releaser.hurry(self._candidates(), self._caller):
            if self.options.limit:
                fences = last.fences
            if set(last.fences) == set(fences) and not self.options.is_job and releaser.withdraw(last):
                tokens = dict(zip(last.fences, last.tokens, strict=True))
                grant = OwnGrant(self._service, fences, [tokens[name] for name in fences], last.ttl, 0)
                if grant.renew_after_restart():
                    return grant
                last.release_later(failed=False)
            elif not self.options.limit:
                self._skip_if_done()
                releaser.wait_for(last, self.remaining())
        return None

    def _skip_if_done(self) -> None:
        """A job that has nothing to do need not wait for the caller's own transaction."""
        if self.options.once_for is not None and self._service.database:
            skip = self.skip_reason(self._service.database)
            if skip.is_final:
                raise skip

    def _ask_in_turn(self) -> OwnGrant:
        if self.options.may_skip:  # The request of another thread may be for a time that is done.
            return self._ask_for_job()
        try:
            turn = self._wait_for_turn((self._service, self.options.limit, *sorted(self.fences)))
        except LockHeld:
            if self.is_cancelled:
                raise
            turn = None
        # Without a turn, ask once anyway. The other thread may be waiting for a server that is down.
        try:
            return self._service.acquire(self)
        finally:
            if turn:
                turn.release()

    def _ask_for_job(self) -> OwnGrant:
        try:
            return self._service.acquire(self)
        except Skipped as skip:
            if skip.is_final or not self._may_hold_unknowingly():
                raise
        raise NoAnswer(
            f'the job "{self.fences[0]}" has not run here: a request for its lock got no answer, and may '
            "still hold it. Retry the job after its ttl"
        )

    def _may_hold_unknowingly(self) -> bool:
        """A retry does not find its own lease after a failover."""
        if not self._service.has_lost_answer_since(self.began):
            return False
        with suppress(Exception):
            holder = self._service.holder(self.fences[0])
            return holder is None or self.label.startswith(holder.label)  # The server cuts a long label.
        return True

    def _wait_for_turn(self, key: object) -> threading.Lock:
        queue = local_queue(key)
        while not queue.acquire(timeout=min(0.5, self.remaining())):
            if self.remaining() == 0:
                raise self.lock_held()
            self._warn_of_self_wait()
        return queue
