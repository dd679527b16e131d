"""Writes of rows and calls of functions that a gateway commits together."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol, Self

from .._drivers import Secret
from .request import RowRequest, RowResponse, Send, without_blocking
from .table import Columns, Written, key_values, parse_key
from .values import to_json, to_text


class TransactionLease(Protocol):
    """What a transaction needs from a `Lease`."""

    _has_completed_outer_job: bool

    @property
    def tokens(self) -> Mapping[str, str]: ...

    def _choose_fence(self, fence: str | None) -> str: ...

    def _may_be_job(self) -> bool: ...

    def _note_complete(self) -> None: ...

    def _send(self, request: RowRequest, leases: Mapping[str, Self] | None = None) -> RowResponse: ...


class PendingCall:
    """A function call that `RowTransaction.call` has queued. It has a result after the commit."""

    def __init__(self) -> None:
        self._response: Mapping[str, Any] | None = None

    @property
    def result(self) -> Any:
        """What the function has returned. Read it after the transaction's block."""
        if self._response is None:
            raise RuntimeError("this call has no result: read it after its transaction has succeeded")
        return self._response.get("result")


class RowTransaction:
    """Collects writes, and sends them at the end of its `with` or `async with`. Made by `Lease.transaction`.

    If the block raises an error, nothing is sent. The methods take the table's name, and then the same
    arguments as those of `Table`, except `returning`. After the commit, `results` has the key and version of
    each written row.

    To write under another lock, pass its name as `fence`. That lock must belong to this lease, or to an
    enclosing block of the same client.
    """

    def __init__(self, lease: TransactionLease, enclosing: Sequence[TransactionLease]) -> None:
        self._lease = lease
        # The innermost last.
        self._leases = (*enclosing, lease)
        self._available = {fence: each for each in self._leases for fence in each.tokens}
        # The gateway checks every token that it gets. The loss of an unused lock must not fail the writes.
        self._used: dict[str, TransactionLease] = {}
        self._job: TransactionLease | None = None
        # By the index of their operation.
        self._calls: dict[int, PendingCall] = {}
        # As JSON, because the caller may change its values before the commit.
        self._operations: list[str] = []
        self._is_open = False
        # After the commit, one for each write of a row.
        self.results: list[Written] = []

    def insert(self, table: str, columns: Columns, *, fence: str | None = None) -> None:
        self._add("insert", fence, table=table, value=columns)

    def put(
        self,
        table: str,
        key: object,
        columns: Columns,
        *,
        if_match: str | None = None,
        if_absent: bool = False,
        fence: str | None = None,
    ) -> None:
        conditions = {"if_match": if_match, "if_none_match": "*" if if_absent else None}
        self._add("put", fence, table=table, key=_texts(key), value=columns, **conditions)

    def patch(
        self,
        table: str,
        key: object,
        columns: Columns,
        *,
        if_match: str | None = None,
        fence: str | None = None,
    ) -> None:
        self._add("patch", fence, table=table, key=_texts(key), value=columns, if_match=if_match)

    def delete(
        self, table: str, key: object, *, if_match: str | None = None, fence: str | None = None
    ) -> None:
        self._add("delete", fence, table=table, key=_texts(key), if_match=if_match)

    def call(
        self, function: str, arguments: Columns | None = None, *, fence: str | None = None
    ) -> PendingCall:
        """Queues a call of an SQL function that the gateway serves. The function sees the earlier writes."""
        self._add("call", fence, function=function, arguments=arguments)
        call = self._calls[len(self._operations) - 1] = PendingCall()
        return call

    def complete(self) -> None:
        """Stores the success of a run of `once_for` in the same commit as the writes.

        If the transaction does not commit, the run fails. If the transaction's own lease is not that of a
        job, the call applies to the innermost job around the transaction.
        """
        job = next((lease for lease in reversed(self._leases) if lease._may_be_job()), self._lease)
        self._add("complete", job._choose_fence(None))
        job._note_complete()
        self._job = job

    def __enter__(self) -> RowTransaction:
        if self._is_open:
            raise RuntimeError("this transaction is in use: call `lease.transaction()` for each block")
        self._operations = []
        self._calls = {}
        self._job = None
        self._used = dict.fromkeys(self._lease.tokens, self._lease)
        self._is_open = True
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._is_open = False
        if kind is None:
            self._commit(self._send)

    async def __aenter__(self) -> RowTransaction:
        return self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._is_open = False
        if kind is None:
            await without_blocking(self._send, self._commit)

    def _add(self, op: str, fence: str | None, **members: object) -> None:
        if not self._is_open:
            raise RuntimeError("this write would never be sent: make it inside `with lease.transaction()`")
        if fence is None:
            fence = self._lease._choose_fence(None)
        elif fence not in self._available:
            raise ValueError(
                "`fence` must name one of the locks of this lease, or of its client's enclosing blocks: "
                + ", ".join(sorted(self._available))
            )
        given = {name: value for name, value in members.items() if value is not None}
        self._operations.append(to_json({"op": op, "fence": fence, **given}))
        self._used[fence] = self._available[fence]

    def _send(self, request: RowRequest) -> RowResponse:
        return self._lease._send(request, self._used)

    def _commit(self, send: Send) -> None:
        if not self._operations:
            return
        tokens = {fence: lease.tokens[fence] for fence, lease in self._used.items()}
        body = Secret(f'{{"tokens":{to_json(tokens)},"operations":[{",".join(self._operations)}]}}')
        results = send(RowRequest("POST", "/v1/transactions", None, body)).value["results"]
        for lease in self._used.values():
            if self._job and self._leases.index(lease) > self._leases.index(self._job):
                lease._has_completed_outer_job = True
        for index, call in self._calls.items():
            call._response = results[index]
        self.results = [
            Written(parse_key(each["key"]), each["version"]) for each in results if "table" in each
        ]


def _texts(key: object) -> list[str]:
    return [to_text(value) for value in key_values(key)]
