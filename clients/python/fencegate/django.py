"""Django: `fencegate.Client(connection)` guards the connections of that database, in all threads."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar, cast

from asgiref.sync import sync_to_async
from django.db import connections, transaction
from django.db.backends.signals import connection_created
from django.http import HttpResponse

from ._connection import CONNECTION_DEFAULTS, BlockingConnection, Connection
from ._context import held
from ._database import Database
from ._guard import guard_connection, instances, replace_method
from ._route import Refusal, Route

if TYPE_CHECKING:
    from ._client import Client

View = TypeVar("View", bound=Callable[..., Any])

_databases: dict[str, GuardedAlias] = {}


class PrimaryRouter:
    """Sends reads to the primary while a lock is held. Put it first in DATABASE_ROUTERS.

    A replica may lack the writes of the last holder, and an update that rests on it would undo them.
    """

    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        from django.db import router

        return str(router.db_for_write(model, **hints)) if held() else None


def require_token(client: Client, name: str) -> Callable[[View], View]:
    """Decorates a view that writes under the lease of its caller, whose token is in `Fencing-Token`.

    The fence's name may have the view's keyword arguments: "invoice:{number}".
    """
    route = Route(client, name)

    def decorate(view: View) -> View:
        @functools.wraps(view)
        def call(request: Any, *arguments: Any, **options: Any) -> Any:
            try:
                with route.guarding(_tokens(request), options):
                    return view(request, *arguments, **options)
            except Refusal as refusal:
                return _response(refusal)

        @functools.wraps(view)
        async def call_async(request: Any, *arguments: Any, **options: Any) -> Any:
            try:
                async with route.guarding_async(_tokens(request), options):
                    return await view(request, *arguments, **options)
            except Refusal as refusal:
                return _response(refusal)

        return cast(View, call_async if inspect.iscoroutinefunction(view) else call)

    return decorate


def _tokens(request: Any) -> list[str]:
    # WSGI joins repeated headers by commas.
    values = (request.headers.get(name) for name in Route.HEADERS)
    return [part for value in values if value is not None for part in value.split(",")]


def _response(refusal: Refusal) -> Any:
    # With ATOMIC_REQUESTS, a response would commit what the view has written so far.
    for alias in _databases:
        if connections[alias].in_atomic_block and connections[alias].settings_dict["ATOMIC_REQUESTS"]:
            transaction.set_rollback(True, using=alias)
    return HttpResponse(refusal.body, status=refusal.status, headers=refusal.headers)


def guard_alias(alias: str) -> Database:
    """Returns the database of an alias. All its clients share it."""
    if alias not in _databases:
        _databases[alias] = GuardedAlias(alias)
        _hook(connections[alias].__class__)
        for wrapper in (connections[alias], *instances(connections[alias].__class__)):  # Of all threads.
            _guard(wrapper)
    return _databases[alias]


class GuardedAlias(Database):
    def __init__(self, alias: str) -> None:
        super().__init__(self._open)
        self._alias = alias

    def _open(self) -> Connection:
        wrapper = connections[self._alias]
        settings = {**CONNECTION_DEFAULTS, **wrapper.get_connection_params()}
        settings.pop("pool", None)
        # Django's own cursors write parameters into the statement, and Postgres would log the token.
        settings.pop("cursor_factory", None)
        driver = wrapper.Database.connect(**settings)
        if role := wrapper.settings_dict["OPTIONS"].get("assume_role"):
            driver.cursor().execute("select set_config('role', %s, false)", [role])
            driver.commit()
        return BlockingConnection(driver)

    def is_guarded(self) -> bool:
        """Not in the transaction that django.test.TestCase begins around a test: no lock outlives that."""
        if not getattr(transaction.Atomic, "_ensure_durability", True):  # Until Django 4.0
            return False
        blocks: list[Any] = getattr(connections[self._alias], "atomic_blocks", [])
        return not any(getattr(block, "_from_testcase", False) for block in blocks[:1])

    def is_transaction_unknown(self) -> bool:
        return bool(connections[self._alias].autocommit)

    def prepare(self) -> None:
        wrapper = connections[self._alias]
        blocks = getattr(wrapper, "atomic_blocks", [wrapper] if wrapper.in_atomic_block else [])
        is_in_test = not getattr(transaction.Atomic, "_ensure_durability", True)
        if blocks and not (is_in_test or getattr(blocks[-1], "_from_testcase", False)):
            raise RuntimeError("acquire the lock outside atomic(): it would be released before the commit")
        # Outside a request, Django keeps a broken connection. A leader would never write again.
        if wrapper.connection is not None and wrapper.connection.closed and not wrapper.in_atomic_block:
            wrapper.close()
        _guard(wrapper)

    async def prepare_async(self) -> None:
        # In the thread in which async code uses the database.
        await sync_to_async(self.prepare)()


def _guard(connection: Any, **_: Any) -> None:
    if getattr(connection, "alias", None) in _databases and connection.connection is not None:
        guard_connection(connection.connection, _databases[connection.alias])


@functools.cache
def _hook(wrapper: Any) -> None:
    """Each thread has a connection of its own, which may be older than the client."""

    def guard_first(create_cursor: Callable[..., Any]) -> Callable[..., Any]:
        def method(connection: Any, *arguments: Any, **options: Any) -> Any:
            _guard(connection)
            return create_cursor(connection, *arguments, **options)

        return method

    def disconnect_first(original: Callable[..., Any]) -> Callable[..., Any]:
        def method(*arguments: Any, **options: Any) -> Any:
            for database in _databases.values():
                database.close()
            return original(*arguments, **options)

        return method

    connection_created.connect(_guard)
    replace_method(wrapper, "create_cursor", guard_first)
    # `manage.py test` changes the database, and cannot copy or drop one that has connections.
    for name in ("create_test_db", "clone_test_db", "destroy_test_db"):
        replace_method(wrapper.creation_class, name, disconnect_first)
