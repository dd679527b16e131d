"""Django: `fencegate.Client(connection)` guards the connections of that database, in all threads."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar, cast

from django.db import connections, transaction
from django.http import HttpResponse

from ._client.django import GuardedAlias, guard_alias, guarded_aliases
from ._lease.context import held
from ._route import Refusal, Route

if TYPE_CHECKING:
    from ._client.client import Client

__all__ = ["GuardedAlias", "PrimaryRouter", "guard_alias", "require_token"]

View = TypeVar("View", bound=Callable[..., Any])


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
    for alias in guarded_aliases:
        if connections[alias].in_atomic_block and connections[alias].settings_dict["ATOMIC_REQUESTS"]:
            transaction.set_rollback(True, using=alias)
    return HttpResponse(refusal.body, status=refusal.status, headers=refusal.headers)
