"""What tables and transactions need from the service that talks to the gateways."""

import asyncio
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple
from urllib.parse import quote

from .._threads import PerProcess
from .values import to_json, to_text

# Further calls wait their turn. The threads of the event loop's executor may all wait for the caller's lock.
MAX_ASYNC_REQUESTS = 16
_executor = PerProcess(lambda: ThreadPoolExecutor(MAX_ASYNC_REQUESTS, "fencegate-rows"))


@dataclass(repr=False)
class RowRequest:
    method: str
    path: str
    # The fence whose token goes into the header. A transaction has its tokens in the body.
    fence: str | None
    body: str | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    # Set when the caller no longer waits for the result.
    abandoned: threading.Event = field(default_factory=threading.Event)

    @property
    def is_write(self) -> bool:
        return self.method != "GET"


class RowResponse(NamedTuple):
    value: Any
    # With names in lower case.
    headers: Mapping[str, str]


Send = Callable[[RowRequest], RowResponse]


def fence_path(fence: str, *segments: object) -> str:
    texts = [to_text(segment) for segment in (fence, *segments)]
    # Proxies resolve these segments, and merge slashes: the request would reach another path.
    if any(text in ("", ".", "..") for text in texts):
        raise ValueError('a path cannot have the key or name "", "." or "..": use a transaction')
    return "/v1/fences/" + "/".join(quote(text, safe="") for text in texts)


def function_call(fence: str, function: str, arguments: Mapping[str, object] | None) -> RowRequest:
    return RowRequest("POST", fence_path(fence, "functions", function), fence, to_json(arguments or {}))


async def without_blocking[Result](send: Send, call: Callable[[Send], Result]) -> Result:
    """Runs the call in a thread. If the task is cancelled, its request is not retried."""
    abandoned = threading.Event()
    try:
        return await asyncio.wrap_future(
            _executor.get().submit(call, lambda request: send(replace(request, abandoned=abandoned)))
        )
    finally:
        abandoned.set()
