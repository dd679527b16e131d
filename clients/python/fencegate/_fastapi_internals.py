"""All that `require_token` uses of FastAPI and Starlette beyond their public interfaces.

FastAPI has no hook for the order in which dependencies end. It keeps them on two exit stacks in the request's
scope. `Exits` takes them from there, and _fastapi_ending.py decides when they end.

If a version of FastAPI lacks what this needs, the order stays FastAPI's own, and `require_token` warns of a
route that depends on it. `tests/run/versions fastapi` tests the oldest supported version.

With such a version, the dependencies of every route end after the response, and one that starts before
`require_token` can commit without the token. Declare the dependency that commits after `require_token`, with
`scope="function"`.
"""

import functools
import inspect
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from typing import Any

from fastapi import Request, Response
from starlette.types import Receive, Scope, Send

from ._lease.returned import is_generator

# The `__aexit__` of a dependency with `yield`.
Exit = Callable[..., Awaitable[bool | None]]

# The keys of the stacks in the request's scope. FastAPI unwinds one before the response, and one after it.
_EARLY_STACK = "fastapi_function_astack"
_LATE_STACK = "fastapi_inner_astack"
# The module that unwinds them.
_ROUTING = "fastapi.routing"
# Our key in the request's scope.
_SENDER = "fencegate.sender"
# The ASGI extension with which a server such as Granian reads a file by itself.
_PATHSEND = "http.response.pathsend"


class Exits:
    """The stack of the dependencies that FastAPI ends after the response."""

    def __init__(self, early: AsyncExitStack, late: AsyncExitStack) -> None:
        self._early, self.stack = early, late

    @classmethod
    def of(cls, request: Request) -> Exits | None:
        early, late = request.scope.get(_EARLY_STACK), request.scope.get(_LATE_STACK)
        if isinstance(early, AsyncExitStack) and isinstance(late, AsyncExitStack):
            return cls(early, late) if hasattr(late, "_exit_callbacks") else None
        return None

    def call_before_response(self, last_exit: Exit) -> None:
        """It runs after the dependencies with scope="function", also if the route has failed."""
        others = self._early.pop_all()
        self._early.push_async_exit(last_exit)
        self._early.push_async_exit(others)

    def in_order_of_start(self) -> list[Exit]:
        callbacks = vars(self.stack)["_exit_callbacks"]
        return [_as_async(callback) if is_sync else callback for is_sync, callback in callbacks]


def _as_async(callback: Callable[..., bool | None]) -> Exit:
    async def call(*error: Any) -> bool | None:
        return callback(*error)

    return call


def local_values(dependency: Exit) -> Iterator[object]:
    """Yields the local variables of a dependency that is paused at its `yield`."""
    return _values_in(getattr(dependency, "__self__", None))


def _values_in(manager: object) -> Iterator[object]:
    """FastAPI wraps the context manager of a synchronous dependency in another one."""
    generator = getattr(manager, "gen", None)
    frame = getattr(generator, "ag_frame", None) or getattr(generator, "gi_frame", None)
    for value in list(frame.f_locals.values()) if frame else ():
        yield value
        if type(value).__module__ == "contextlib":
            yield from _values_in(value)


def pending_response() -> Response | None:
    """FastAPI keeps the response only in a local variable of the function that unwinds the stacks."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_globals.get("__name__") == _ROUTING:
            return frame.f_locals.get("response")
    return None


def intercept_messages(scope: Scope, response: Response, sender: Callable[[Send], Send]) -> None:
    """Makes the response use `sender(send)`. The scope keeps that, because requests can share a response."""
    scope[_SENDER] = sender
    if not hasattr(response, "_fencegate_intercepts"):
        kind: type = type(response)
        response.__class__ = _intercepting(kind)


@functools.cache
def _intercepting(kind: Any) -> Any:
    async def call(response: Response, scope: Scope, receive: Receive, send: Send) -> None:
        if sender := scope.pop(_SENDER, None):
            scope, send = _without_pathsend(scope), sender(send)
        await kind.__call__(response, scope, receive, send)

    return type(kind.__name__, (kind,), {"__call__": call, "__slots__": (), "_fencegate_intercepts": True})


def _without_pathsend(scope: Scope) -> Scope:
    """Has a file sent in chunks. Its path could not be held back: a background task may delete the file."""
    extensions = dict(scope.get("extensions") or {})
    return {**scope, "extensions": extensions} if extensions.pop(_PATHSEND, None) is not None else scope


def add_exception_handler(request: Request, kind: type[Exception], handler: Callable[..., Any]) -> None:
    """A dependency can only raise. Starlette looks for the handler of its error in this table."""
    handlers, _ = request.scope["starlette.exception_handlers"]
    handlers.setdefault(kind, handler)


def served_route(request: Request) -> Any:
    """Returns the route with what `include_router` adds, which newer versions of FastAPI keep apart."""
    included = request.scope.get("fastapi", {}).get("effective_route_context")
    route = request.scope["route"]
    # In a mounted application, `included` can describe the mount, or a route that has forwarded the request.
    return included if getattr(included, "original_route", None) is route else route


def converted_path_values(request: Request) -> Iterator[tuple[str, object]]:
    """Yields the name and the value of a path parameter, as each dependency or the endpoint gets it."""
    for dependant in _in_order_of_start(served_route(request).dependant):
        # A router does not know the prefix under which it is included, and takes those for the query's.
        for field in (*dependant.query_params, *dependant.path_params):
            if field.alias in request.path_params:
                value, errors = field.validate(request.path_params[field.alias])
                if not errors:
                    yield field.alias, value


def is_outlasted(request: Request, dependency: object) -> bool:
    """Whether a dependency with `yield` ends after this one, in FastAPI's own order."""
    started = list(_in_order_of_start(served_route(request).dependant))
    # A dependency of an outer router may be missing here. It starts before those of the route.
    position = next((index for index, each in enumerate(started) if each.call is dependency), 0)
    return any(map(_ends_after_response, started[:position]))


def _ends_after_response(dependant: Any) -> bool:
    """FastAPI has scopes since 0.121."""
    return is_generator(dependant.call) and getattr(dependant, "scope", None) != "function"


def _in_order_of_start(dependant: Any) -> Iterator[Any]:
    """The endpoint comes last, after its dependencies."""
    for dependency in dependant.dependencies:
        yield from _in_order_of_start(dependency)
    yield dependant
