"""Django: `fencegate.Client(connection)` guards the connections of that database, in all threads."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing
from typing import TYPE_CHECKING, Any, TypeVar, cast

from asgiref import sync
from django.db import connections, transaction
from django.http import FileResponse, HttpResponse, StreamingHttpResponse

from ._client.django import GuardedAlias, guard_alias, guarded_aliases
from ._lease.context import held
from ._lease.errors import warn_once
from ._lease.returned import is_async, layers
from ._route import Refusal, Route

if TYPE_CHECKING:
    from ._client.client import Client

__all__ = ["GuardedAlias", "PrimaryRouter", "guard_alias", "require_token"]

View = TypeVar("View", bound=Callable[..., Any])


class PrimaryRouter:
    """Sends reads to the primary while a lock is held. Put it first in DATABASE_ROUTERS.

    A replica may not have the previous holder's writes yet. An update that you compute from its data would
    overwrite them.
    """

    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        from django.db import router

        return str(router.db_for_write(model, **hints)) if held() else None


def require_token(client: Client, name: str) -> Callable[[View], View]:
    """Returns a decorator that runs a view under its caller's lease, from the header `Fencing-Token`.

    The response is 428 without a token, 400 for a malformed one, and 412 for a stale one. It is 409 if the
    holder must first renew its lease, after a restart of Postgres.

    name: the fence. It can contain the view's keyword arguments, as in "invoice:{number}".
    """
    route = Route(client, name)

    async def respond(request: Any, options: dict[str, Any], work: Callable[[], Awaitable[Any]]) -> Any:
        try:
            async with route.guarding_async(_tokens(request), options):
                return _warn_of_stream(await work())
        except Refusal as refusal:
            return _response(refusal)

    async def resume(request: Any, options: dict[str, Any], coroutine: Coroutine[Any, Any, Any]) -> Any:
        with closing(coroutine):  # After a refusal, it may not have started.
            return await respond(request, options, lambda: coroutine)

    def decorate(view: View) -> View:
        @functools.wraps(view)
        def call(request: Any, *arguments: Any, **options: Any) -> Any:
            try:
                with route.guarding(_tokens(request), options):
                    response = _warn_of_stream(view(request, *arguments, **options))
            except Refusal as refusal:
                return _awaitable(_response(refusal)) if _is_async_dispatch(view) else _response(refusal)
            return resume(request, options, response) if inspect.iscoroutine(response) else response

        @functools.wraps(view)
        async def call_async(request: Any, *arguments: Any, **options: Any) -> Any:
            return await respond(request, options, lambda: view(request, *arguments, **options))

        return cast(View, call_async if _is_async_view(view) else call)

    return decorate


def _is_async_view(view: object) -> bool:
    """`as_view` returns a plain function with a mark, which asgiref reads since version 3.6."""
    return is_async(view) or (hasattr(sync, "iscoroutinefunction") and sync.iscoroutinefunction(view))


def _is_async_dispatch(view: object) -> bool:
    """The `dispatch` of an async class-based view is a plain method, but Django awaits its result."""
    methods = (each for each in layers(view) if inspect.ismethod(each) and each.__name__ == "dispatch")
    return any(getattr(method.__self__, "view_is_async", False) for method in methods)


async def _awaitable(response: Any) -> Any:
    return response


def _warn_of_stream(response: Any) -> Any:
    """The token cannot cover a stream: a caller may release its lock before it reads an export."""
    if isinstance(response, StreamingHttpResponse) and not isinstance(response, FileResponse):
        warn_once(
            "require_token does not cover the generator of a StreamingHttpResponse: if that writes, use "
            '`with locks.adopt(name, request.headers["Fencing-Token"])` inside it'
        )
    return response


def _tokens(request: Any) -> list[str]:
    # WSGI joins repeated headers by commas.
    values = (request.headers.get(name) for name in Route.HEADERS)
    return [part for value in values if value is not None for part in value.split(",")]


def _response(refusal: Refusal) -> Any:
    # With ATOMIC_REQUESTS, a response would commit what the view has written so far.
    for alias in guarded_aliases:
        if connections[alias].in_atomic_block and connections[alias].settings_dict["ATOMIC_REQUESTS"]:
            transaction.set_rollback(True, using=alias)
    return HttpResponse(refusal.body, status=refusal.status, headers=refusal.headers)
