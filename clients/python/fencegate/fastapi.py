"""FastAPI: a route that writes under the lease of its caller."""

# Without `from __future__ import annotations`: FastAPI reads the annotations of a dependency.
import datetime
import decimal
import enum
import functools
import uuid
from collections.abc import AsyncIterator, Iterator
from typing import Any

from fastapi import BackgroundTasks, Depends, Request, Response

from ._client.client import Client
from ._lease.errors import logger
from ._lease.lease import Lease
from ._route import Refusal, Route

_SCALARS = (str, int, float, decimal.Decimal, uuid.UUID, datetime.date)

# The routes whose late writes have been logged, by the endpoint's id, the method and the path. Keeping the
# route keeps that id from being used again.
_reported: dict[tuple[int, str, str], object] = {}


def require_token(client: Client, name: str) -> Any:
    """Returns a dependency that adopts the lease whose token is in `Fencing-Token`. Its value is the lease.

        @app.post("/invoices/{number}/pay", dependencies=[require_token(locks, "invoice:{number}")])
        def pay(number: int, session: Annotated[Session, Depends(transaction, scope="function")]): ...

    A dependency that commits needs `scope="function"`. Without it, FastAPI commits after it has sent the
    response. The caller may have released the lock by then, so the write is lost although it got a 200.
    Such a route is logged as a warning, once.

    The fence's name may have the parameters of the path, with the types that the route declares for them.
    """
    route = Route(client, name)

    # It keeps the default scope, so that it outlasts the dependencies that commit, and guards their writes.
    async def adopt(request: Request, tasks: BackgroundTasks) -> AsyncIterator[Lease]:
        # A dependency can only raise. Starlette looks for the handler of its error in this table.
        handlers, _ = request.scope["starlette.exception_handlers"]
        handlers.setdefault(Refusal, _respond)
        values = [value for header in Route.HEADERS for value in request.headers.getlist(header)]
        async with route.guarding_async(values, _path_values(request)) as lease:
            late_writes = _LateWrites(request, lease)
            tasks.add_task(late_writes.watch)
            try:
                yield lease
            finally:
                late_writes.report_refusal()

    return Depends(adopt)


class _LateWrites:
    """Warns of a write or a commit that follows the response, and so races with the caller's release."""

    def __init__(self, request: Request, lease: Lease) -> None:
        self._warn = functools.partial(_warn_of_late_write, request.method, request.scope["route"])
        self._lease = lease
        self._was_admitted = False

    async def watch(self) -> None:
        """A background task: FastAPI runs it after the response, and before it ends the dependencies."""
        self._was_admitted = not self._lease._was_refused()
        self._lease._open_transactions().watch(self._warn)

    def report_refusal(self) -> None:
        """The watch sees only the writes that the database has admitted."""
        if self._was_admitted and self._lease._was_refused():
            self._warn()


def _warn_of_late_write(method: str, route: Any) -> None:
    key = (id(route.endpoint), method, route.path)
    if key not in _reported:
        _reported[key] = route
        logger.warning(
            "the route %s %s writes or commits after its response, so the write is lost if the caller has "
            "released the lock by then. Commit in the endpoint, or declare the dependency that commits as "
            'Depends(..., scope="function"). A background task needs a lock of its own, in '
            "fencegate.unguarded()",
            method,
            route.path,
        )


def _path_values(request: Request) -> dict[str, object]:
    """The parameters as the route gets them: /007 and /7 are one row, so they have to be one fence."""
    values: dict[str, object] = dict(request.path_params)
    for field in _path_fields(request.scope["route"].dependant):
        if field.alias in request.path_params:
            value, errors = field.validate(request.path_params[field.alias])
            value = value.value if isinstance(value, enum.Enum) else value
            # A dependency that takes the text does not undo the conversion by another one.
            if not errors and isinstance(value, _SCALARS) and value != request.path_params[field.alias]:
                values[field.alias] = value
    return values


def _path_fields(dependant: Any) -> Iterator[Any]:
    """Those of the endpoint come last, after those of its dependencies."""
    for dependency in dependant.dependencies:
        yield from _path_fields(dependency)
    # A router does not know the prefix under which it is included, and takes those for the query's.
    yield from (*dependant.query_params, *dependant.path_params)


async def _respond(_request: Request, refusal: Refusal) -> Response:
    return Response(refusal.body, refusal.status, refusal.headers)
