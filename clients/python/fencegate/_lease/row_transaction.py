"""Writes of several rows that a gateway commits together."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from .._drivers import Secret
from .row_request import RowRequest, Send, without_blocking
from .table import Columns, Written, key_values, parse_key
from .values import to_json, to_text


class RowTransaction:
    """Collects writes, and sends them at the end of its `with` or `async with`. Made by `Lease.transaction`.

    If the block raises an error, nothing is sent. The arguments are those of `Table`, after the table's name.
    """

    def __init__(
        self,
        send: Send,
        tokens: Mapping[str, str],
        choose_fence: Callable[[str | None], str],
        on_complete: Callable[[], None],
    ) -> None:
        self._send, self._tokens = send, tokens
        self._choose_fence, self._on_complete = choose_fence, on_complete
        # As JSON, because the caller may change its values before the commit.
        self._operations: list[str] = []
        self._is_open = False
        # After the commit, one for each write.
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

    def complete(self) -> None:
        """Stores the success of this run of `once_for` with the writes. Without their commit, it fails."""
        self._add("complete", None)
        self._on_complete()

    def __enter__(self) -> RowTransaction:
        if self._is_open:
            raise RuntimeError("this transaction is in use: call `lease.transaction()` for each block")
        self._operations = []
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
        given = {name: value for name, value in members.items() if value is not None}
        self._operations.append(to_json({"op": op, "fence": self._choose_fence(fence), **given}))

    def _commit(self, send: Send) -> None:
        if not self._operations:
            return
        body = Secret(f'{{"tokens":{to_json(self._tokens)},"operations":[{",".join(self._operations)}]}}')
        results = send(RowRequest("POST", "/v1/transactions", None, body)).value["results"]
        self.results = [
            Written(parse_key(each["key"]), each["version"]) for each in results if "table" in each
        ]


def _texts(key: object) -> list[str]:
    return [to_text(value) for value in key_values(key)]
