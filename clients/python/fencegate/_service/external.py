"""The token for an external lock: one that the application holds in another service, such as Redis."""

import asyncio
import inspect
import math
import threading
import uuid
from collections.abc import Callable
from concurrent import futures
from typing import Any

from .._connection.connection import REQUEST_TIMEOUT, Parameters
from .._drivers import Secret
from .._errors import LeaseLost, NoAnswer
from .._lease.token import Token
from . import takeovers
from .own_grant import OwnGrant
from .postgres import Postgres
from .refusals import default_label

RENEWAL_TIMEOUT = 10.0

_STATE = "select number::text, server_run, generation::text from fencegate.fence_state({fence})"
_TAKE = """
    select fencegate.take({fence}, {number}::bigint, {over}::bigint, {run}, {generation}::uuid,
                          label => {label}, nonce => {nonce}::uuid)"""


class ExternalLock:
    """Calls the application's `renew`. The lock is lost if that raises an error, or returns False or 0."""

    def __init__(self, name: str, renew: Callable[[], Any]) -> None:
        self._name = name
        self._renew = renew
        # The event loop that has awaited `renew`, and its thread.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._loop_thread: threading.Thread | None = None

    def confirm(self) -> bool:
        """Raises an error if the lock is lost. Returns false if this thread cannot await the result."""
        if self._loop and self._loop_thread is not threading.current_thread():
            return asyncio.run_coroutine_threadsafe(self.confirm_async(), self._loop).result(RENEWAL_TIMEOUT)
        result = self._renew()  # In this thread: redis-py keeps the token of a lock for each thread.
        if inspect.iscoroutine(result):
            result.close()
        return not inspect.isawaitable(result) and self._is_confirmation(result)

    async def confirm_async(self) -> bool:
        result = self._renew()
        must_await = inspect.isawaitable(result)
        while must_await:
            self._loop = asyncio.get_running_loop()
            self._loop_thread = threading.current_thread()
            try:
                result = await asyncio.wait_for(result, RENEWAL_TIMEOUT)
            except TimeoutError as error:
                raise NoAnswer(
                    f'`renew` of the lock "{self._name}" has timed out: check its lock service'
                ) from error
            # An `async def` may return the renewal without awaiting it.
            must_await = inspect.iscoroutine(result) or asyncio.isfuture(result)
        return self._is_confirmation(result)

    def _is_confirmation(self, result: object) -> bool:
        # Redis' scripts and row counts report a lost lock with 0.
        if isinstance(result, int) and not result:
            remedy = "" if result is False else ". If that means success, return True instead"
            message = f'the lock "{self._name}" was lost: `renew` returned {result}{remedy}'
            raise LeaseLost(message, fences=(self._name,))
        return not isinstance(result, futures.Future)


class ExternalGrant(OwnGrant):
    """It has no ttl: the application renews the external lock."""

    service: Postgres

    def __init__(self, service: Postgres, fence: str, token: str, lock: ExternalLock | None) -> None:
        super().__init__(service, [fence], [Token(token)], math.inf, math.inf)
        self._lock = lock

    def renewal_time(self) -> float:
        """It is only polled, and released at the exit."""
        return math.inf

    def refresh(self) -> None:
        if not self.may_be_lost():
            takeovers.poll(self.service.database, [self], REQUEST_TIMEOUT, in_background=False)

    def renew_after_restart(self) -> bool:
        """Without `renew`, the client cannot tell whether the application still has the external lock."""
        try:
            if not (self._lock and self._lock.confirm()):
                return False
        except Exception:
            return False  # That lock is lost, and `enter` says that the token was not renewed.
        return super().renew_after_restart()


def prepare_take(service: Postgres, fence: str, number: int | None, caller: object) -> Parameters:
    """Reads the fence's state. A `take` with it changes nothing if another client comes in between."""
    releaser = service.releaser.get()
    for last in releaser.hurry([fence], caller):
        releaser.wait_for(last, math.inf)
    with service.database.acquisition_turn():
        current, run, generation = service.database.ask(_STATE, {"fence": fence})
    if number is not None and number <= int(current):
        raise LeaseLost(
            f'the lock "{fence}" has the number {number}, but its fence has had {current}: '
            "acquire the lock again. If its service has lost count, pass only `renew`",
            fences=(fence,),
        )
    numbers = {"number": str(number), "over": None} if number else {"number": None, "over": current}
    state = {"run": run, "generation": generation, "nonce": Secret(uuid.uuid4())}
    return {"fence": fence, "label": default_label(), **numbers, **state}


def take(service: Postgres, prepared: Parameters) -> str | None:
    """Returns the token, or None if the fence's state has changed."""
    with service.database.acquisition_turn():
        (token,) = service.database.ask(_TAKE, prepared)
    return Token(token) if token else None
