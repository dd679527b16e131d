"""The guard: each statement on a connection of the program runs under the leases that its caller holds.

    the statement                          what the guard does first
    controls the transaction               nothing: `set transaction` and `lock` precede the first snapshot
    is part of a transaction               enters the fences, once for that transaction
    is in autocommit                       begins a transaction for it, and enters the fences
    spans transactions, or allows none     lets the session enter the fences, until the statement ends

The protocol is written once, as coroutines. With a blocking driver they never suspend: see `complete`.
_psycopg.py, _psycopg2.py and _asyncpg.py hook it into the drivers.
"""

from __future__ import annotations

import functools
import gc
import importlib
import weakref
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar, cast

from ._context import held
from ._enter import for_each
from ._errors import LeaseLost, logger, sqlstate
from ._statement import Statement, classify
from ._threads import wait_in_thread

if TYPE_CHECKING:
    from ._database import Database
    from ._lease import Lease

Result = TypeVar("Result")
Text = str | bytes | None

# Marks the transaction that has entered the fences. The setting has no effect on a running transaction, and
# Postgres reports its changes to the driver. It reverts exactly when the token's lock is given up: at the end
# of the transaction, or at a rollback to an earlier savepoint.
MARK = "default_transaction_read_only"

_TRY_ENTER = for_each(f"try_enter(fence, token) and set_config('{MARK}', 'on', true) = 'on'")
_ENTER = for_each("enter(fence, token)")
_ENTER_SESSION = for_each("enter_session(fence, token)")
_LEAVE_SESSION = for_each("leave_session(fence, token)")
_ABORT = "do $$ begin raise 'an earlier statement of this transaction failed'; end $$"

_READ_ONLY = "25006"
# The statement cannot run inside a transaction block, or has tried to commit.
_NEEDS_AUTOCOMMIT = ("25001", "2D000")


@dataclass
class State:
    """What the guard knows about a connection."""

    database: Database
    # Keeps the statements of other threads or tasks out of the guard's own transaction.
    mutex: Any
    # The fences and tokens of the leases that the marked transaction has entered.
    entered: Sequence[Mapping[str, str]] = ()
    is_pooled: bool | None = None


states: weakref.WeakKeyDictionary[Any, State] = weakref.WeakKeyDictionary()


def guard_connection(connection: Any, database: Database) -> None:
    """Guards all later statements on a connection of a driver."""
    packages = {base.__module__.partition(".")[0] for base in type(connection).__mro__}
    for driver in ("psycopg", "psycopg2", "asyncpg"):
        if driver in packages:
            mutex = importlib.import_module(f"._{driver}", __package__).hook(connection)
            states.setdefault(connection, State(database, mutex))
            return
    if held():
        raise TypeError(f"cannot guard a {type(connection).__name__}: use psycopg, psycopg2 or asyncpg")


def instances(kind: type) -> list[Any]:
    """Finds the objects of a class. No library lists the connections that the program has at present."""
    return [referrer for referrer in gc.get_referrers(kind) if type(referrer) is kind]


class Guard(ABC):
    """The guard of one statement. Each driver has a subclass."""

    is_async = False

    def __init__(self, connection: Any, state: State) -> None:
        self.connection, self.state = connection, state
        self._leases: Sequence[Lease] = ()
        self._preamble = ""
        # Whether the statement has a transaction of the guard's own.
        self._is_wrapped = False
        # Whether the session has adopted the tokens of an open transaction, along with its own.
        self._has_copied_tokens = False

    @abstractmethod
    async def execute(self, sql: str, *parameters: object) -> Any:
        """Runs a statement, whose parameters are written %s, past the guard. Returns its first value."""

    @abstractmethod
    async def close(self) -> None: ...

    @abstractmethod
    def is_in_transaction(self) -> bool: ...

    @abstractmethod
    def is_marked(self) -> bool:
        """Whether the server has reported MARK as `on`."""

    @abstractmethod
    def process_id(self) -> int:
        """The number that the handshake gave. A pooler makes one up."""

    def is_autocommit(self) -> bool:
        """Whether the next statement would be a transaction by itself."""
        return not self.is_in_transaction()

    def is_pipelined(self) -> bool:
        """Whether statements are sent ahead. They share a transaction, and MARK may be outdated."""
        return False

    async def begin(self) -> bool:
        """Begins a transaction. Returns false if the driver has begun one of the program instead."""
        await self.execute("begin")
        return True

    async def run(self, text: Callable[[], Text], send: Callable[[], Awaitable[Result]]) -> Result:
        """Sends a statement under the guard. `send` may be called again, if the first try changed nothing."""
        if not held():
            self.state.entered = ()
            return await send()
        try:
            async with self.guarding(text):
                return await send()
        except Exception as error:
            if not (self._is_wrapped and sqlstate(error) in _NEEDS_AUTOCOMMIT):
                raise
        async with self._session():
            return await send()

    def run_blocking(self, text: Callable[[], Text], send: Callable[[], Result]) -> Result:
        async def send_at_once() -> Result:
            return send()

        return complete(self.run(text, send_at_once))

    @asynccontextmanager
    async def guarding(self, text: Callable[[], Text]) -> AsyncIterator[None]:
        """Guards the statement that the block sends."""
        if self.is_pipelined() or not (self.is_in_transaction() and self.is_marked()):
            self.state.entered = ()
        self._leases = await self._leases_of_database()
        if not self._leases or (statement := classify(text())).is_control:
            yield
            return
        self._preamble = statement.preamble
        if statement.spans_transactions or (
            statement.is_procedure and self.is_autocommit() and await self._has_session()
        ):
            async with self._session():
                yield
        elif self.is_autocommit() and not self.is_pipelined():
            async with self._transaction(statement):
                yield
        else:
            try:
                await self._enter()
            except LeaseLost:
                if self.state.database.is_transaction_unknown():
                    await self.execute("rollback")  # So that the program can acquire the lock again at once.
                raise
            yield

    async def _leases_of_database(self) -> Sequence[Lease]:
        leases, database = held(), self.state.database
        if not leases or not database.is_guarded():
            return ()
        return [
            lease
            for lease in leases
            if lease._database is database or await self._call(database.is_same, lease._database)
        ]

    async def _enter(self) -> None:
        """Enters the fences in the present transaction, or raises LeaseLost."""
        was_marked = self.is_marked()
        if self._preamble and not (was_marked or self.is_autocommit()):
            await self.execute(self._preamble)  # Entering takes the snapshot. The script repeats it.
        for lease in self._leases:
            if lease.tokens not in self.state.entered and not await self._try_enter(lease):
                await self._ask(_ENTER, lease)
        # An older mark would outlast a rollback to a savepoint in between.
        if not was_marked and not self.is_pipelined():
            self.state.entered = [lease.tokens for lease in self._leases]

    async def _try_enter(self, lease: Lease) -> bool:
        """Raises no refusal, which would abort the transaction: after a restart, a renewal is the remedy."""
        if await self._ask(_TRY_ENTER, lease):
            return True
        return await self._call(lease._renew_after_restart) and bool(await self._ask(_TRY_ENTER, lease))

    @asynccontextmanager
    async def _transaction(self, statement: Statement) -> AsyncIterator[None]:
        """A transaction for one statement. A query under a stale token runs read-only."""
        self._is_wrapped, stale = True, None
        try:
            self._is_wrapped = await self.begin()
            if statement.is_query and self._is_wrapped:
                stale = await self._first_stale()
                if stale:
                    await self.execute("set transaction read only")
            else:
                await self._enter()
            yield
        except BaseException as error:
            # As in autocommit, an error in the program undoes nothing. An aborted transaction rolls back.
            with suppress(Exception):
                await self._commit()
            if stale and sqlstate(error) == _READ_ONLY:
                await self._ask(_ENTER, stale)  # Names the cause.
                raise stale._loss() from error
            raise
        await self._commit()

    async def _first_stale(self) -> Lease | None:
        for lease in self._leases:
            if not await self._try_enter(lease):
                return lease
        return None

    async def _commit(self) -> None:
        try:
            if self._is_wrapped:
                await self.execute("commit")
        except BaseException as error:
            # The transaction may still be open, and would swallow the later writes of the program.
            if not sqlstate(error):
                await self.close()
            raise

    async def _has_session(self) -> bool:
        """Whether the session can enter fences. Behind a pooler, the next statement may get another one."""
        question = "select pg_backend_pid() = %s and to_regproc('fencegate.enter_session') is not null"
        return bool(await self.execute(question, self.process_id()))

    @asynccontextmanager
    async def _session(self) -> AsyncIterator[None]:
        """The session holds the tokens' locks, so that a successor disconnects it."""
        self._is_wrapped = False
        await self._enter()
        if not await self._has_session():
            logger.warning(
                "a statement that spans transactions is checked only at its start, and goes on if the lock "
                "%r is lost: connect without a pooler, and run `python -m fencegate migrate` once",
                self._leases[0].name,
            )
            yield
            return
        self._has_copied_tokens = self.is_in_transaction()
        try:
            for lease in self._leases:
                await self._ask(_ENTER_SESSION, lease)
            yield
        except BaseException:
            with suppress(Exception):
                await self._leave_session()
            raise
        await self._leave_session()

    async def _leave_session(self) -> None:
        try:
            try:
                await self._leave()
            except Exception as error:
                if sqlstate(error) != "25P02":
                    raise
                # An aborted transaction runs nothing. The program gets another one to roll back.
                await self.execute("rollback")
                await self._leave()
                await self.execute("begin")
                with suppress(Exception):
                    await self.execute(_ABORT)
        except BaseException:
            await self.close()  # Otherwise the lock could never be released.
            raise

    async def _leave(self) -> None:
        self.state.entered = ()
        was_open = self.is_in_transaction()
        for lease in self._leases:
            if was_open:  # The transaction takes over from the session.
                await self._ask(_TRY_ENTER, lease)
            await self._ask(_LEAVE_SESSION, lease)
        if self._has_copied_tokens:
            await self.execute("reset fencegate.token")
        if self.is_in_transaction() and not was_open:  # The driver has begun it.
            await self.execute("commit")

    async def _ask(self, sql: str, lease: Lease) -> Any:
        try:
            return await self.execute(sql, *lease._arrays)
        except Exception as error:
            lease._raise_refusal(error)
            raise

    async def _call(self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Calls a function that blocks."""
        return await wait_in_thread(lambda: function(*arguments)) if self.is_async else function(*arguments)


def replace_method(owner: Any, name: str, wrap: Callable[[Callable[..., Any]], Callable[..., Any]]) -> None:
    """Wraps a method of a class, its own or an inherited one."""

    def inherited(self: Any, *arguments: Any, **options: Any) -> Any:
        return getattr(super(owner, self), name)(*arguments, **options)

    setattr(owner, name, functools.wraps(getattr(owner, name))(wrap(vars(owner).get(name, inherited))))


def complete(awaitable: Awaitable[Result]) -> Result:
    """Runs a coroutine that never suspends, without an event loop."""
    try:
        cast(Coroutine[None, None, Result], awaitable).send(None)
    except StopIteration as end:
        return cast(Result, end.value)
    raise AssertionError("the guard of a blocking driver has suspended")


@contextmanager
def blocking(manager: AbstractAsyncContextManager[None]) -> Iterator[None]:
    """Turns a context manager that never suspends into a plain one."""
    complete(manager.__aenter__())
    try:
        yield
    except BaseException as error:
        complete(manager.__aexit__(type(error), error, error.__traceback__))
        raise
    complete(manager.__aexit__(None, None, None))
