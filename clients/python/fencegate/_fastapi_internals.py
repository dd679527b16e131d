"""All that `require_token` uses of FastAPI and Starlette beyond their public interfaces.

FastAPI has no hook for the order in which dependencies end. It keeps them on two exit stacks in the request's
scope, and `token_stack` rearranges those:

    for a plain response                    for a stream, a file or a background task
    dependencies with scope="function"      dependencies with scope="function"
    the other dependencies                  the response
    the response                            the other dependencies
    the tokens                              the tokens

If a version of FastAPI lacks what this needs, the order stays FastAPI's own, and `require_token` warns of a
route that depends on it. `make test-fastapi-versions` tests the oldest supported version.
"""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from typing import Any

from fastapi import Request, Response

from ._lease.returned import is_generator

# The keys of the stacks in the request's scope. FastAPI unwinds one before the response, and one after it.
_EARLY_STACK = "fastapi_function_astack"
_LATE_STACK = "fastapi_inner_astack"
# The module that unwinds them.
_ROUTING = "fastapi.routing"
# Our attribute of the late stack.
_TOKENS = "fencegate_tokens"


def token_stack(request: Request, needs_no_dependency: Callable[[Response], bool]) -> AsyncExitStack | None:
    """Returns a stack that outlasts all of the request's dependencies, or None if FastAPI allows none.

    The dependencies then end before the response is sent, if `needs_no_dependency` is true of it.
    """
    early, late = request.scope.get(_EARLY_STACK), request.scope.get(_LATE_STACK)
    if not (isinstance(early, AsyncExitStack) and isinstance(late, AsyncExitStack)):
        return None
    is_first = _TOKENS not in vars(late)  # A route can require several tokens.
    tokens: AsyncExitStack = vars(late).setdefault(_TOKENS, AsyncExitStack())

    async def end_dependencies(*error: Any) -> bool:
        response = _pending_response()
        if response is None or not needs_no_dependency(response):
            return False
        dependencies = late.pop_all()
        late.push_async_exit(tokens.pop_all())
        return bool(await dependencies.__aexit__(*error))

    if is_first:
        _push_to_bottom(late, tokens)
        _push_to_bottom(early, end_dependencies)
    return tokens


def _push_to_bottom(stack: AsyncExitStack, last_exit: Any) -> None:
    others = stack.pop_all()
    stack.push_async_exit(last_exit)
    stack.push_async_exit(others)


def _pending_response() -> Response | None:
    """FastAPI keeps the response only in a local variable of the function that unwinds the stacks."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_globals.get("__name__") == _ROUTING:
            return frame.f_locals.get("response")
    return None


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
