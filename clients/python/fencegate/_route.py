"""A route of the program's own service that writes under its caller's lease. It answers as a gateway does."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING

from ._client.blocks import Adopted
from ._errors import Error, LeaseLost, OutcomeUnknown
from ._lease.lease import Lease
from ._lease.refusal_reasons import REASONS, STALE, refusal_reason
from ._lease.token import Token, is_token
from ._threads import wait_in_thread

if TYPE_CHECKING:
    from ._client.client import Client

_PROBLEMS = {
    "token-required": (428, "A fencing token is required"),
    "token-malformed": (400, "The fencing token is malformed"),
    "name-malformed": (400, "The name is malformed"),
    **{reason.problem: (reason.status, reason.title) for reason in REASONS},
}
_NAME = re.compile(r"[^/\x00-\x1f\x7f-\x9f\ud800-\udfff]+")
MAX_NAME_BYTES = 200


class Refusal(Error):
    """The answer to a refused request: problem details, without the token."""

    def __init__(self, problem: str, detail: str, **fields: str) -> None:
        super().__init__(detail)
        self.status, title = _PROBLEMS[problem]
        is_retryable = self.status == 409
        described = {"title": title, "status": self.status, "detail": detail, "retryable": is_retryable}
        self.body = json.dumps({"type": f"urn:fencegate:problem:{problem}", **described, **fields})
        self.headers = {"Content-Type": "application/problem+json", "Cache-Control": "no-store"}
        if is_retryable:
            self.headers["Retry-After"] = "1"


class Route:
    """Checks the token before the handler runs, and guards the handler's writes."""

    HEADERS = ("Fencing-Token", "X-Fencing-Token")

    def __init__(self, client: Client, name: str) -> None:
        client._require_database("require_token")
        self._client, self._name = client, name

    @contextmanager
    def guarding(self, values: Sequence[str], arguments: Mapping[str, object]) -> Iterator[Lease]:
        block = self._adopt(values, arguments)
        with _answering(block), block as lease:
            lease.check()
            yield lease

    @asynccontextmanager
    async def guarding_async(
        self, values: Sequence[str], arguments: Mapping[str, object]
    ) -> AsyncIterator[Lease]:
        block = self._adopt(values, arguments)
        with _answering(block):
            async with block as lease:
                await wait_in_thread(lease.check)
                yield lease

    def _adopt(self, values: Sequence[str], arguments: Mapping[str, object]) -> Adopted:
        fence, tokens = self._name.format_map(arguments), {Token(value.strip()) for value in values}
        if not _NAME.fullmatch(fence) or len(fence.encode()) > MAX_NAME_BYTES:
            rule = f"1 to {MAX_NAME_BYTES} bytes without slashes and control characters"
            raise Refusal("name-malformed", f"the name of a fence must have {rule}")
        if not tokens:
            raise Refusal(
                "token-required", "send the token of the lease in the header Fencing-Token", fence=fence
            )
        token = tokens.pop()
        if tokens or not is_token(token):
            raise Refusal("token-malformed", "send one Fencing-Token, exactly as it was granted", fence=fence)
        return self._client.adopt(fence, token)


@contextmanager
def _answering(block: Adopted) -> Iterator[None]:
    try:
        yield
    except OutcomeUnknown:  # A refusal would tell the caller that nothing was written.
        raise
    except LeaseLost as error:
        if block.name not in error.fences:  # The handler has lost a lock of its own.
            raise
        fields = {"fence": block.name}
        if " " not in block._token:
            fields["presented"] = str(block._token.number)
        reason = refusal_reason(error) or STALE
        raise Refusal(reason.problem, reason.detail.format(fence=block.name), **fields) from error
