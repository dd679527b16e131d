"""A lease: the tokens of a lock, and what this process knows about its end."""

from __future__ import annotations

import functools
import inspect
import math
import os
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, TypeVar, cast, overload

from ._connection import array
from ._context import held, holding
from ._database import REQUEST_TIMEOUT, Database
from ._enter import AsyncConnection, call, for_each, require_transaction
from ._errors import LeaseLost, message, sqlstate
from ._service import Grant, LockService, Options
from ._threads import clock, wait_in_thread
from ._token import Token

Function = TypeVar("Function", bound=Callable[..., Any])

REASONS = {"ZF001": "stale", "ZF002": "not-renewed"}
# How long a job waits for `fencegate run` to renew its lease after a restart of Postgres.
OUTER_RENEWAL_TIMEOUT = 3.0

_ENTER = for_each("enter(fence, token)", "{fences}", "{tokens}")


class Lease:
    """The ownership of a lock, or of several, from `Lock.acquire` or `with`, until it is released or lost."""

    def __init__(
        self,
        service: LockService,
        tokens: Mapping[str, str],
        grant: Grant | None,
        options: Options | None = None,
    ) -> None:
        """Without a grant, another process renews and releases the lease."""
        self.name = ", ".join(sorted(tokens))
        self.tokens = {fence: Token(token) for fence, token in tokens.items()}
        self.token = Token(" ".join(tokens.values()))
        self._arrays: tuple[list[str], list[str]] = list(self.tokens), list(self.tokens.values())
        self._service, self._database, self._grant = service, service.database, grant
        self._process = os.getpid()
        self._limit = clock() + options.max_hold if options else math.inf
        # For a lock of another service: renews that lock.
        self._renew_other: Callable[[], object] | None = None
        # For the lease of `fencegate run`: the next thread's turn begins after the release.
        self._is_outer = False
        self._after_release: Callable[[], object] | None = None
        # What _context.py knows about its block.
        self._holder: object = None
        self._outlived: tuple[Lease, ...] = ()
        self._ended_elsewhere = False
        self._is_over = self._was_seen_lost = self._is_released = self._was_given_back = False
        self._releasing = threading.Lock()
        if grant:
            grant.owner, grant.limit = weakref.ref(self), self._limit
            service.renewer.get().add(grant)

    def __repr__(self) -> str:
        return f"<Lease {self.name!r} {self.token.number}{' lost' if self._is_lost() else ''}>"

    @property
    def headers(self) -> dict[str, str]:
        """The HTTP header that lets another service write under this lease."""
        return {"Fencing-Token": self.token}

    @property
    def lost(self) -> bool:
        """Whether another client may have the lock. Answers at once. A forked process does not know."""
        is_lost = self._is_lost()
        self._was_seen_lost |= is_lost
        return is_lost

    def _is_lost(self) -> bool:
        if self._process != os.getpid():
            return False
        now, grant = clock(), self._grant
        return self._is_over or now >= self._limit or bool(grant and (grant.is_over or now >= grant.deadline))

    def check(self) -> None:
        """Raises LeaseLost if another client may have the lock. Call it before effects such as an email."""
        if self.lost:
            raise self._loss()
        if self._database and (self._is_outer or not self._grant):
            self._verify(self._database)

    def wait(self, seconds: float | None = None) -> bool:
        """Sleeps until the lock is lost, or for this time. Returns whether it is lost."""
        end = math.inf if seconds is None else clock() + seconds
        while not self.lost:
            if clock() >= end:
                return False
            time.sleep(max(0, min(0.05, end - clock())))
        return True

    def wrap(self, function: Function) -> Function:
        """Returns a function that runs under this lock and the caller's other locks, in any thread."""
        leases = held() if self in held() else (*held(), self)

        @functools.wraps(function)
        def call(*arguments: Any, **options: Any) -> Any:
            with holding(leases):
                return function(*arguments, **options)

        @functools.wraps(function)
        async def call_async(*arguments: Any, **options: Any) -> Any:
            with holding(leases):
                return await function(*arguments, **options)

        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(
                "wrap the function that iterates, not the generator: it would run without the lock"
            )
        return cast(Function, call_async if inspect.iscoroutinefunction(function) else call)

    @overload
    def enter(self, connection: AsyncConnection) -> Awaitable[None]: ...  # type: ignore[overload-overlap]

    @overload
    def enter(self, connection: object) -> None: ...

    def enter(self, connection: Any) -> Any:
        """Lets the open transaction of `connection` write under this lease, and keeps successors waiting.

        Raises LeaseLost if another client has had the lock since. `connection` comes from psycopg, psycopg2,
        asyncpg, SQLAlchemy (a session, too) or Django. With an async connection, await the call.
        """
        if hasattr(connection, "run_sync"):  # SQLAlchemy: AsyncConnection, AsyncSession
            return connection.run_sync(self.enter)
        if hasattr(connection, "in_nested_transaction") and connection.in_nested_transaction():
            raise RuntimeError(
                "enter the fence before the savepoint: a rollback to it would give the fence up"
            )
        # It raises no error, which would abort the transaction: after a restart, a renewal is the remedy.
        is_admitted = call(connection, "try_enter", *self._arrays)
        if hasattr(is_admitted, "__await__"):
            return self._enter_async(connection, is_admitted)
        if not is_admitted:
            self._renew_after_restart()
            try:
                call(connection, "enter", *self._arrays)
            except Exception as error:
                self._raise_refusal(error)
                raise
        require_transaction(connection)
        return None

    async def _enter_async(self, connection: Any, is_admitted: Awaitable[bool]) -> None:
        if not await is_admitted:
            await wait_in_thread(self._renew_after_restart)
            try:
                await call(connection, "enter", *self._arrays)
            except Exception as error:
                self._raise_refusal(error)
                raise
        require_transaction(connection)

    def release(self, *, failed: bool = False) -> bool:
        """Gives the lock back. Returns false if another client has had it since.

        failed: the history of the fence shows that the work has failed.

        Raises RuntimeError if a transaction that the lock guards is still open. Commit it, and release again.
        """
        return self._release(failed=failed)

    def _release(self, *, failed: bool = False, unused: bool = False) -> bool:
        if self._is_released or self._process != os.getpid():  # After a fork it belongs to the parent.
            return True
        self._is_over = True
        with self._releasing:
            if self._is_released:
                return True
            try:
                was_held = self._grant is None or self._release_grant(self._grant, failed, unused)
            finally:
                if self._after_release:
                    self._after_release()
            self._is_released = True
            self._was_given_back = was_held and self._grant is not None
        return was_held

    def _release_grant(self, grant: Grant, failed: bool, unused: bool) -> bool:
        self._service.renewer.get().remove(grant)
        try:
            return self._service.release(grant, failed=failed, unused=unused)
        except Exception as error:
            if sqlstate(error) != "55006":
                raise
            raise RuntimeError(
                f'commit before you release the lock "{self.name}": a transaction that it guards is still '
                "open. A read after a commit begins a new transaction: end that, too"
            ) from error

    def _release_later(self, failed: bool) -> None:
        """Releases the lock after the end of the transaction that was still open."""
        with suppress(Exception):
            while self._grant and clock() < self._grant.deadline:
                with suppress(RuntimeError):
                    self._release(failed=failed)
                    return

    def _replaces(self, older: Lease) -> bool:
        """Whether a task or forked process has acquired this lease after the end of one that it inherited."""
        if older in self._outlived:
            return True
        is_same_lock = self._database is older._database and self.tokens.keys() >= older.tokens.keys()
        return is_same_lock and self._holder != older._holder and self._grant is not None

    def _renew_after_restart(self) -> bool:
        """Returns whether a refused token may be admitted now."""
        if self._is_released or clock() >= self._limit:
            return False
        if self._is_outer and self._database:
            end = clock() + OUTER_RENEWAL_TIMEOUT
            outer = {fence: token for fence, token in self.tokens.items() if not self._owns(fence)}
            while refusal(self._database, outer) == "not-renewed" and clock() < end:
                time.sleep(0.1)
        if self._grant is None:
            return self._is_outer
        if self._renew_other:
            try:
                self._renew_other()
            except Exception:
                return False  # That lock is lost, and `enter` says that the token was not renewed.
        return self._service.renewer.get().renew(self._grant, REQUEST_TIMEOUT, in_background=False)

    def _owns(self, fence: str) -> bool:
        return self._grant is not None and fence in self._grant.fences

    def _verify(self, database: Database) -> None:
        """Raises LeaseLost unless the database admits the tokens now."""
        try:
            database.ask(_ENTER, {"fences": array(self.tokens), "tokens": array(self.tokens.values())})
        except Exception as error:
            self._raise_refusal(error)
            raise

    def _raise_refusal(self, error: Exception) -> None:
        """Raises LeaseLost if the error of the database is the refusal of a token."""
        reason, text = REASONS.get(sqlstate(error) or ""), message(error)
        if reason is None:
            return
        fence = next((fence for fence in self.tokens if f'"{fence}"' in text), next(iter(self.tokens)))
        if self._database:
            self._database.refusals.get().add(fence, reason, self.tokens[fence].number)
        if self._was_given_back:
            text += ". Its block has ended: lock again, or run lockless work in `fencegate.unguarded()`"
        # The renewer finds out about the others. A refusal may also come from an old snapshot.
        self._is_over |= reason == "stale" and not self._owns(fence)
        raise LeaseLost(text) from error

    def _loss(self) -> LeaseLost:
        cause = ": it was held for longer than max_hold" if clock() >= self._limit else ""
        return LeaseLost(f'the lock "{self.name}" was lost{cause}')


def refusal(database: Database, tokens: Mapping[str, str]) -> str | None:
    """Returns why the database refuses one of these tokens now: `stale` or `not-renewed`."""
    try:
        database.ask(_ENTER, {"fences": array(tokens), "tokens": array(tokens.values())})
    except Exception as error:
        if sqlstate(error) not in REASONS:
            raise
        return REASONS[sqlstate(error) or ""]
    return None
