"""The `with` blocks that a client makes."""

from __future__ import annotations

import functools
import inspect
import math
import re
import string
import uuid
from collections.abc import Callable, Mapping, Sequence
from types import TracebackType
from typing import Any, TypeVar, cast

from ._acquisition import Acquisition
from ._connection import Parameters, Secret
from ._context import begin_block, end_block
from ._errors import LeaseLost, is_database_error, logger, message
from ._lease import Lease
from ._postgres import Postgres
from ._service import Grant, LockService, Options
from ._threads import in_thread, wait_in_thread
from ._token import Token, is_token
from ._watch import Watch

Function = TypeVar("Function", bound=Callable[..., Any])
Kind = type[BaseException] | None
Raised = BaseException | None
Trace = TracebackType | None

_STATE = "select number::text, server_run, generation::text from fencegate.fence_state({fence})"
_TAKE = """
    select fencegate.take({fence}, {number}::bigint, {over}::bigint, {run}, {generation}::uuid,
                          label => {label}, nonce => {nonce}::uuid)"""


class Block:
    """What all `with` blocks share: their leases are known to `held`, and their errors name the cause."""

    def __init__(self, service: LockService, names: Sequence[str]) -> None:
        for name in names:
            if not isinstance(name, str):
                raise TypeError(f"the name of a lock is a string, not {name!r}")
            if "\0" in name:
                raise ValueError(f"the name of a lock has no control characters: {name!r}")
        self.name = ", ".join(names)
        self._names = tuple(dict.fromkeys(names))
        self._service = service
        self._lease: Lease | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    def _prepare(self) -> None:
        self._require_unused()
        if self._service.database:
            self._service.database.prepare()

    async def _prepare_async(self) -> None:
        self._require_unused()
        if self._service.database:
            await self._service.database.prepare_async()

    def _require_unused(self) -> None:
        if self._lease:
            raise RuntimeError(f"{self!r} is in use: each `with` needs a lock of its own from the client")

    def _begin(self, lease: Lease) -> Lease:
        self._lease = lease
        begin_block(lease)
        return lease

    def _end(self) -> Lease:
        lease, self._lease = cast(Lease, self._lease), None
        end_block(lease)
        return lease

    def __exit__(self, kind: Kind, error: Raised, trace: Trace) -> None:
        _finish(self._end(), error)

    async def __aexit__(self, kind: Kind, error: Raised, trace: Trace) -> None:
        lease = self._end()
        await wait_in_thread(lambda: _finish(lease, error))


def _finish(lease: Lease, error: Raised) -> None:
    """Releases the lease of a block. Raises LeaseLost if that is the cause of its error, or news to it."""
    failed = _has_failed(lease, error)
    try:
        is_lost = not lease._release(failed=failed)
    except Exception as failure:
        if isinstance(failure, RuntimeError):
            # The error probably ends the transaction, too.
            in_thread(lambda: lease._release_later(failed))
            if error is None:
                raise
        logger.warning(
            "could not release the lock %r, which ends with its ttl: %s", lease.name, message(failure)
        )
        return
    # The server ends the transaction of a holder whose lease is over: a broken connection has the same cause.
    if is_lost and (error is None or is_database_error(error)):
        raise lease._loss() from error
    if error is not None and is_database_error(error):
        _raise_if_taken_over(lease)


def _has_failed(lease: Lease, error: Raised) -> bool:
    if error is None or isinstance(error, GeneratorExit):
        return False
    if isinstance(error, SystemExit):
        return error.code not in (None, 0)
    # A cancelled leader has not failed, but a cancelled job has.
    return isinstance(error, Exception) or bool(lease._grant and lease._grant.is_running_job)


def _raise_if_taken_over(lease: Lease) -> None:
    """For a lease that another process holds. No release tells whether it is over."""
    if lease._grant is None and lease._database:
        try:
            lease._verify(lease._database)
        except LeaseLost:
            raise
        except Exception:
            return


class Lock(Block):
    """A lock for `with`, `async with`, or each call of a function that it decorates. See `Client.lock`."""

    def __init__(self, service: LockService, names: Sequence[str], options: Options) -> None:
        super().__init__(service, names)
        self._options = options

    def acquire(self) -> Lease:
        """Waits for the lock, and returns a lease that the caller has to keep and release. Prefer `with`."""
        return Acquisition(self._service, self._names, self._options).run(is_block=False)

    def _begin(self, lease: Lease) -> Lease:
        if lease._grant:
            lease._grant.is_running_job = self._options.once is not None
        return super()._begin(lease)

    def __enter__(self) -> Lease:
        self._prepare()
        return self._begin(Acquisition(self._service, self._names, self._options).run())

    async def __aenter__(self) -> Lease:
        await self._prepare_async()
        acquisition = Acquisition(self._service, self._names, self._options)
        try:
            lease = await wait_in_thread(acquisition.run)
        except BaseException:
            acquisition.cancel()
            raise
        self._watch = Watch(lease, self._options.ttl)
        return self._begin(lease)

    async def __aexit__(self, kind: Kind, error: Raised, trace: Trace) -> None:
        if self._watch.end():
            # The task was cancelled because the lock was lost.
            lease = self._end()
            await wait_in_thread(lambda: _finish(lease, lease._loss()))
            raise lease._loss() from None
        await super().__aexit__(kind, error, trace)

    def __call__(self, function: Function) -> Function:
        """Decorates a function, async or not. The name may have its arguments: "billing:{customer}"."""
        lock = self._for_calls_of(function)

        @functools.wraps(function)
        def call(*arguments: Any, **options: Any) -> Any:
            with lock(arguments, options):
                return function(*arguments, **options)

        @functools.wraps(function)
        async def call_async(*arguments: Any, **options: Any) -> Any:
            async with lock(arguments, options):
                return await function(*arguments, **options)

        return cast(Function, call_async if inspect.iscoroutinefunction(function) else call)

    def _for_calls_of(
        self, function: Callable[..., Any]
    ) -> Callable[[Sequence[Any], Mapping[str, Any]], Lock]:
        """Returns a function from the arguments of a call to its lock."""
        signature, title = inspect.signature(function), getattr(function, "__name__", "the function")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{title} is a generator: use `with` inside it, or it runs without the lock")
        for _, field, _, _ in string.Formatter().parse(self.name):
            argument = re.split(r"[.\[]", field or "")[0]
            if field is not None and argument not in signature.parameters:
                raise TypeError(
                    f"{title} has no argument {argument!r}, which the lock's name {self.name!r} has"
                )

        def lock(arguments: Sequence[Any], options: Mapping[str, Any]) -> Lock:
            bound = signature.bind(*arguments, **options)
            bound.apply_defaults()
            return Lock(
                self._service, [name.format(**bound.arguments) for name in self._names], self._options
            )

        return lock


class Taken(Block):
    """The lease of a lock that another service keeps. Made by `Client.take`, for `with` and `async with`."""

    _service: Postgres

    def __init__(
        self, service: Postgres, name: str, renew: Callable[[], Any] | None, number: int | None, label: str
    ) -> None:
        super().__init__(service, [name])
        self._renew, self._number, self._label = renew, number, label

    def _state(self) -> Parameters:
        current, run, generation = self._service.database.ask(_STATE, {"fence": self.name})
        if self._number is not None and self._number <= int(current):
            raise LeaseLost(
                f'the lock "{self.name}" has the number {self._number}, but its fence has had {current}: '
                "acquire the lock again. If its service has lost count, pass only `renew`"
            )
        numbers = (
            {"number": str(self._number), "over": None} if self._number else {"number": None, "over": current}
        )
        state = {"run": run, "generation": generation, "nonce": Secret(uuid.uuid4())}
        return {"fence": self.name, "label": self._label, **numbers, **state}

    def _take(self, state: Parameters) -> Lease | None:
        (token,) = self._service.database.ask(_TAKE, state)
        if token is None:
            return None
        lease = Lease(
            self._service,
            {self.name: token},
            Grant(self._service, self._names, [Token(token)], math.inf, math.inf),
        )
        if not inspect.iscoroutinefunction(self._renew):
            lease._renew_other = self._renew or _refuse_to_renew
        return lease

    def __enter__(self) -> Lease:
        self._prepare()
        lease = None
        while lease is None:
            state = self._state()
            if self._renew:
                self._renew()
            lease = self._take(state)
        return self._begin(lease)

    async def __aenter__(self) -> Lease:
        await self._prepare_async()
        lease = None
        while lease is None:
            state = await wait_in_thread(self._state)
            if inspect.isawaitable(renewed := self._renew and self._renew()):
                await renewed
            lease = await wait_in_thread(functools.partial(self._take, state))
        return self._begin(lease)


def _refuse_to_renew() -> None:
    raise LeaseLost("without `renew`, the client cannot tell whether the program still has the lock")


class Adopted(Block):
    """The lease of another process. Made by `Client.adopt`, for `with` and `async with`."""

    def __init__(self, service: LockService, name: str, token: str) -> None:
        super().__init__(service, [name])
        if not isinstance(token, str):
            raise TypeError(f"a token is a string, not {type(token).__name__}")
        self._token = Token(token.strip())
        if not is_token(self._token):
            raise ValueError(
                "this is no token: pass `lease.token` as it is, a number, a hyphen and 32 hex digits"
            )

    def __enter__(self) -> Lease:
        self._require_unused()
        return self._begin(Lease(self._service, {self.name: self._token}, None))

    async def __aenter__(self) -> Lease:
        return self.__enter__()

    async def __aexit__(self, kind: Kind, error: Raised, trace: Trace) -> None:
        if error is None:  # Nothing blocks.
            return self.__exit__(kind, error, trace)
        await super().__aexit__(kind, error, trace)
