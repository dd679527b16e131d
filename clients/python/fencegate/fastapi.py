"""FastAPI: a route that writes under the lease of its caller."""

# Without `from __future__ import annotations`: FastAPI reads the annotations of a dependency.
import datetime
import decimal
import enum
import uuid
from collections.abc import AsyncIterator, Iterator
from typing import Any

from fastapi import Depends, Request, Response

from ._client.client import Client
from ._lease.lease import Lease
from ._route import Refusal, Route

_SCALARS = (str, int, float, decimal.Decimal, uuid.UUID, datetime.date)


def require_token(client: Client, name: str) -> Any:
    """Returns a dependency that adopts the lease whose token is in `Fencing-Token`. Its value is the lease.

        @app.post("/invoices/{number}/pay", dependencies=[require_token(locks, "invoice:{number}")])

    The fence's name may have the parameters of the path, with the types that the route declares for them.
    """
    route = Route(client, name)

    async def adopt(request: Request) -> AsyncIterator[Lease]:
        # A dependency can only raise. Starlette looks for the handler of its error in this table.
        handlers, _ = request.scope["starlette.exception_handlers"]
        handlers.setdefault(Refusal, _respond)
        values = [value for header in Route.HEADERS for value in request.headers.getlist(header)]
        async with route.guarding_async(values, _path_values(request)) as lease:
            yield lease

    return Depends(adopt)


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
