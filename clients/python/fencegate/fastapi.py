"""FastAPI: a route that writes under the lease of its caller."""

# Without `from __future__ import annotations`: FastAPI reads the annotations of a dependency.
from collections.abc import AsyncIterator
from typing import Any

from fastapi import Depends, Request, Response

from ._client import Client
from ._lease import Lease
from ._route import Refusal, Route


def require_token(client: Client, name: str) -> Any:
    """Returns a dependency that adopts the lease whose token is in `Fencing-Token`. Its value is the lease.

        @app.post("/invoices/{number}/pay", dependencies=[require_token(locks, "invoice:{number}")])

    The fence's name may have the parameters of the path.
    """
    route = Route(client, name)

    async def adopt(request: Request) -> AsyncIterator[Lease]:
        # A dependency can only raise. Starlette looks for the handler of its error in this table.
        handlers, _ = request.scope["starlette.exception_handlers"]
        handlers.setdefault(Refusal, _respond)
        values = [value for header in Route.HEADERS for value in request.headers.getlist(header)]
        async with route.guarding_async(values, request.path_params) as lease:
            yield lease

    return Depends(adopt)


async def _respond(_request: Request, refusal: Refusal) -> Response:
    return Response(refusal.body, refusal.status, refusal.headers)
