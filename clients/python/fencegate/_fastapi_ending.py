"""The end of a FastAPI request under `require_token`.

The caller may release its lock as soon as it has the response, so the route's writes must commit before that.
But a stream, a file or a background task may still need the dependency that commits.

    the response                           the dependencies end
    is plain, without a background task    before it is sent
    is another, and a write is pending     before its last message, which is held back until then
    is another, and none is pending        after it, as without fencegate

The tokens end last. A dependency that has started before a token, such as an audit log, is no part of the
route. After the response or an error, it therefore ends without that token, unless it has a session with
changes of the route. A transaction that has entered the fence stays guarded in any case.

If a dependency's cleanup raises an error after the route's commit, the caller still gets the route's
response, and the server logs the error. An error of the database fails the request if the response has not
been sent yet. If a takeover leaves a commit's outcome unknown, the caller gets a 500 instead of a 412.
"""

import functools
import inspect
import math
import sys
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from typing import Any

from fastapi import Request, Response
from starlette.types import Message, Send

from . import _fastapi_internals as internals
from ._errors import Error, is_database_error, logger
from ._errors import message as error_message
from ._fastapi_internals import Exit, Exits
from ._fastapi_state import keeping_readable
from ._lease.context import leaving_out
from ._lease.lease import Lease
from ._service.uncommitted import has_open_write
from ._threads import wait_in_thread


class Ending:
    """Ends the dependencies and the tokens of one request."""

    def __init__(self, request: Request, exits: Exits, is_plain: Callable[[Response], bool]) -> None:
        self.tokens = AsyncExitStack()
        self._scope, self._exits, self._is_plain = request.scope, exits, is_plain
        # For each lease, the number of dependencies that have started before it.
        self._earlier_counts: dict[Lease, int] = {}
        self._dependencies: list[Exit] = []
        # For each lease, the earlier dependencies that had changes when the first of them began to end.
        self._with_changes: dict[Lease, list[Exit]] = {}
        # Closes the sessions that were opened again for a middleware.
        self._cleanup = AsyncExitStack()
        self._held_back: list[Callable[[], Any]] = []
        self._has_sent_status = False
        self._has_responded = False
        self._has_failed_after_commit = False
        exits.call_before_response(self._prepare_response)

    @classmethod
    def of(cls, request: Request, is_plain: Callable[[Response], bool]) -> Ending | None:
        """Returns None if FastAPI lacks the internals. The tokens of a route share one instance."""
        exits = Exits.of(request)
        if exits is None:
            return None
        if "fencegate_ending" not in vars(exits.stack):
            vars(exits.stack)["fencegate_ending"] = cls(request, exits, is_plain)
        ending: Ending = vars(exits.stack)["fencegate_ending"]
        return ending

    def add(self, lease: Lease) -> None:
        self._earlier_counts[lease] = len(self._exits.in_order_of_start())

    def is_holding_back(self) -> bool:
        return bool(self._held_back)

    async def _prepare_response(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._dependencies = self._exits.in_order_of_start()
        stack = self._exits.stack
        stack.pop_all()
        stack.push_async_exit(self.tokens)
        stack.push_async_exit(self._cleanup)
        response = internals.pending_response()
        if error is None and response is not None and self._is_plain(response):
            if late_error := await self._end_dependencies_before_response():
                stack.callback(_raise, late_error)
            return
        stack.push_async_exit(self._end_dependencies_after_response)
        if response is not None:
            internals.intercept_messages(self._scope, response, functools.partial(self._sender, response))

    async def _end_dependencies_before_response(self) -> Exception | None:
        """Returns an error that follows the route's commit: a 500 would say that the write has failed."""
        with keeping_readable(self._scope.get("state", {}).values(), self._cleanup):
            try:
                await self._end_dependencies(None, None, None)
            except Exception as error:
                if not self._has_failed_after_commit or isinstance(error, Error) or is_database_error(error):
                    raise
                return error
        return None

    async def _end_dependencies_after_response(self, *error: Any) -> bool:
        if error[0] is not None or not self._held_back:
            return await self._end_dependencies(*error)
        try:
            late_error = await self._end_dependencies_before_response()
        except Exception as failure:
            # Behind `@app.middleware("http")`, the server would log only that the body is too short.
            if self._has_sent_status:
                path = self._scope["route"].path
                logger.error(
                    "the route %s has failed after it sent its status: %s", path, error_message(failure)
                )
            raise
        for send in self._held_back:
            await send()
        if late_error:
            raise late_error
        return False

    async def _end_dependencies(self, *error: Any) -> bool:
        stack = AsyncExitStack()
        for index in range(len(self._dependencies)):
            stack.push_async_exit(functools.partial(self._end_dependency, index))
        return bool(await stack.__aexit__(*error))

    async def _end_dependency(self, index: int, *error: Any) -> bool | None:
        dependency, remaining = self._dependencies[index], self._dependencies[: index + 1]
        later_leases = [lease for lease, count in self._earlier_counts.items() if index < count]
        for lease in later_leases:
            if lease not in self._with_changes:
                self._with_changes[lease] = list(filter(_has_unflushed_changes, remaining))
        is_route_over = self._has_responded or error[0] is not None
        left_out = [lease for lease in later_leases if dependency not in self._with_changes[lease]]
        if error[0] is None and not self._has_responded:
            self._has_failed_after_commit = self._has_committed(remaining)
        with leaving_out(left_out if is_route_over else []):
            return await dependency(*error)

    def _has_committed(self, remaining: list[Exit]) -> bool:
        """Whether the route has sent statements, and has left nothing that an error would roll back."""
        leases = self._earlier_counts
        if any(lease._open_transactions().is_any_open() or not lease._may_have_written for lease in leases):
            return False
        return not any(map(_has_unflushed_changes, remaining))

    async def _has_pending_write(self) -> bool:
        if any(map(_has_unflushed_changes, self._dependencies)):
            return True
        in_use = [lease for lease in self._earlier_counts if lease._open_transactions().is_any_open()]
        return bool(in_use) and await wait_in_thread(lambda: any(map(has_open_write, in_use)))

    def _sender(self, response: Response, send: Send) -> Send:
        unsent_bytes = math.inf

        async def send_or_hold_back(message: Message) -> None:
            nonlocal unsent_bytes
            if message["type"] == "http.response.start":
                unsent_bytes = float(dict(message.get("headers", ())).get(b"content-length", math.inf))
            unsent_bytes -= len(message.get("body", b""))
            is_last_chunk = message["type"] == "http.response.body" and not message.get("more_body")
            # A plain response is held back as a whole, so that a failed commit can still change its status.
            is_end = hasattr(response, "body") or is_last_chunk or unsent_bytes <= 0
            if self._held_back or (is_end and not self._has_responded and await self._has_pending_write()):
                self._held_back.append(functools.partial(send, message))
                return
            self._has_sent_status = True
            self._has_responded |= is_end
            await send(message)

        return send_or_hold_back


def _has_unflushed_changes(dependency: Exit) -> bool:
    """After `session.add` alone, SQLAlchemy has sent nothing, so only the session knows of the write."""
    return any(session.new or session.dirty or session.deleted for session in _sessions(dependency))


def _sessions(dependency: Exit) -> Iterator[Any]:
    """Finds them in the dependency's variables, and in the attributes of those, such as a repository's."""
    if orm := sys.modules.get("sqlalchemy.orm"):
        for value in internals.local_values(dependency):
            has_attributes = type(value).__dictoffset__ and not inspect.ismodule(value)
            for each in (value, *(getattr(value, "__dict__", {}).values() if has_attributes else ())):
                if issubclass(type(each), orm.Session) or hasattr(type(each), "sync_session_class"):
                    yield each


def _raise(error: Exception) -> None:
    raise error
