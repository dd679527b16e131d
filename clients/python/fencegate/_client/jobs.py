"""One run in a period, and one leader. Both are ordinary locks."""

from __future__ import annotations

import asyncio
import functools
import inspect
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from .._lease.errors import LeaseLost, LockHeld, is_database_error, logger, lost_answer, message
from .._lease.lease import Lease
from .._service.releaser import exiting
from .blocks import Lock

Result = TypeVar("Result")

# A leader whose work fails at once does not flood the database.
LEADER_PAUSE = 0.5


@dataclass(frozen=True)
class Once(Generic[Result]):
    """The result of `Client.once`. It is true if the work ran here."""

    ran: bool
    value: Result | None = None

    def __bool__(self) -> bool:
        return self.ran


def once(lock: Lock, work: Callable[[Lease], Result]) -> Once[Result]:
    with ExitStack() as stack:
        try:
            lease = stack.enter_context(lock)
        except LockHeld as held:
            logger.info("skipped: %s", held)
            return Once(False)
        return Once(True, _finished(work(lease)))


async def once_async(lock: Lock, work: Callable[[Lease], Awaitable[Result]]) -> Once[Result]:
    async with AsyncExitStack() as stack:
        try:
            lease = await stack.enter_async_context(lock)
        except LockHeld as held:
            logger.info("skipped: %s", held)
            return Once(False)
        return Once(True, await work(lease))


def decorate_once(template: Lock, function: Callable[..., Any]) -> Callable[..., Any]:
    lock = template._for_calls_of(function)

    @functools.wraps(function)
    def call(*arguments: Any, **options: Any) -> Once[Any]:
        return once(lock(arguments, options), lambda _: function(*arguments, **options))

    @functools.wraps(function)
    async def call_async(*arguments: Any, **options: Any) -> Once[Any]:
        return await once_async(lock(arguments, options), lambda _: function(*arguments, **options))

    return call_async if inspect.iscoroutinefunction(function) else call


def lead(lock: Lock, work: Callable[[Lease], Result]) -> Result:
    while True:
        lease = None
        try:
            with lock as lease:
                result = _finished(work(lease))
                _require_unbroken(lease)
            return result
        except Exception as error:
            if exiting.is_set():  # The exit has released the lock, and this is a daemon thread.
                raise SystemExit from error
            if not _stands_again(lock, lease, error):
                raise
        time.sleep(LEADER_PAUSE)


async def lead_async(lock: Lock, work: Callable[[Lease], Awaitable[Result]]) -> Result:
    while True:
        lease = None
        try:
            async with lock as lease:
                result = await work(lease)
                _require_unbroken(lease)
            return result
        except Exception as error:
            if not _stands_again(lock, lease, error):
                raise
        await asyncio.sleep(LEADER_PAUSE)


def _require_unbroken(lease: Lease) -> None:
    """Work that has stopped at a loss is not done, even if a late renewal has saved the lease since."""
    if lease.lost or lease._was_interrupted():
        raise lease._loss()


def _stands_again(lock: Lock, lease: Lease | None, error: Exception) -> bool:
    """After a loss, and after a failed connection. Other errors are the program's."""
    is_of_connection = lease is None or is_database_error(error) or isinstance(error, ConnectionError)
    is_outage = is_of_connection and lost_answer(error)
    if isinstance(error, LeaseLost) or is_outage:
        logger.warning("standing again for %r: %s", lock.name, message(error))
        return True
    return False


def taking_lease(work: Callable[..., Result]) -> Callable[[Lease], Result]:
    """Work gets the lease if it has a parameter without a default."""
    if not callable(work):
        raise TypeError(f"work is a function, not {type(work).__name__}")
    try:
        parameters = inspect.signature(work).parameters.values()
    except ValueError:  # Some built-in functions have no signature.
        return lambda _: work()
    named = (each for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD))
    return work if any(each.default is each.empty for each in named) else lambda _: work()


def _finished(result: Result) -> Result:
    if inspect.iscoroutine(result) or inspect.isgenerator(result):
        result.close()
        raise TypeError("the work would run after the lock: pass a plain function, or an `async def` itself")
    return result
