"""The rows of a table that a gateway serves."""

import functools
import itertools
import re
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Concatenate
from urllib.parse import quote, unquote, urlencode

from .._errors import GatewayError
from .request import RowRequest, RowResponse, Send, fence_path, without_blocking
from .values import to_json

Row = dict[str, Any]
Columns = Mapping[str, object]
# "eq.false", or several conditions for one column.
Filter = str | Sequence[str]


@dataclass(frozen=True)
class Written:
    """The result of a write of one row."""

    # As text. A tuple for a composite key.
    key: str | tuple[str, ...]
    # For `if_match`. None after a delete.
    version: str | None
    # The row as it is stored, with `returning=True` and the right to read.
    row: Row | None = None


@dataclass(frozen=True)
class WrittenRows:
    """The result of a bulk write: `inserted` and `updated`, or with `returning=True`, only `rows`."""

    inserted: int | None = None
    updated: int | None = None
    rows: list[Row] | None = None


class Table:
    """A table that the gateway serves. Made by `Lease.table`, or for reading by `Client.table`.

    A composite key is a tuple.

    Each call raises LeaseLost if the token is stale. A write happens at most once, however often the client
    retries it. If the client cannot find out whether it has happened, the call raises OutcomeUnknown.
    """

    def __init__(self, send: Send, fence: str, name: str) -> None:
        self._send, self._fence, self.name = send, fence, name

    def get(self, key: object) -> Row | None:
        """Returns the row, or None if there is none."""
        found = self.get_versioned(key)
        return found[0] if found else None

    def get_versioned(self, key: object) -> tuple[Row, str] | None:
        """Returns the row, and its version for `if_match`."""
        try:
            row, headers = self._send(RowRequest("GET", self._path(*key_values(key)), self._fence))
        except GatewayError as error:
            if error.problem == "row-not-found":
                return None
            raise
        return row, _version(headers) or ""

    def list(
        self,
        where: Mapping[str, Filter] | None = None,
        *,
        select: str | None = None,
        order: str | None = None,
        page_size: int | None = None,
        **filters: Filter,
    ) -> Iterator[Row]:
        """Yields the rows that match all filters, such as `paid="eq.false"`, and requests pages as needed.

        where: more filters, for columns whose names you cannot pass as keyword arguments.
        select: the columns to return, such as "id,amount".
        order: the sort order, such as "amount.desc,due". By default, rows are sorted by their key.
        """
        query: str | None = _list_query(where, filters, select=select, order=order, limit=page_size)
        while query is not None:
            rows, query = self._page(query)
            yield from rows

    def insert(self, columns: Columns, *, returning: bool = False) -> Written:
        return self._write("POST", (), dict(columns), _prefer(returning))

    def put(
        self,
        key: object,
        columns: Columns,
        *,
        if_match: str | None = None,
        if_absent: bool = False,
        returning: bool = False,
    ) -> Written:
        """Inserts or replaces the row.

        Omitted columns get their defaults, but a replaced row keeps its identity columns.

        if_match: writes only if the row has this version, from `get_versioned` or an earlier write.
        if_absent: writes only if there is no such row.
        returning: also returns the stored row. That needs the `read` right.
        """
        headers = _conditions(if_match, if_absent) | _prefer(returning)
        return self._write("PUT", key_values(key), columns, headers)

    def patch(
        self, key: object, columns: Columns, *, if_match: str | None = None, returning: bool = False
    ) -> Written:
        """Updates these columns of the row."""
        return self._write("PATCH", key_values(key), columns, _conditions(if_match) | _prefer(returning))

    def delete(self, key: object, *, if_match: str | None = None) -> None:
        """Deletes the row, if it exists."""
        path = self._path(*key_values(key))
        self._send(RowRequest("DELETE", path, self._fence, headers=_conditions(if_match)))

    def insert_many(self, rows: Iterable[Columns], *, returning: bool = False) -> WrittenRows:
        """Inserts all rows, or none."""
        return self._write_many("", rows, _prefer(returning))

    def upsert_many(
        self,
        rows: Iterable[Columns],
        *,
        on_conflict: str | None = None,
        ignore_duplicates: bool = False,
        returning: bool = False,
    ) -> WrittenRows:
        """Inserts the new rows and updates the others, in one transaction.

        on_conflict: the columns of a unique constraint, such as "customer,month". By default, the key.
        ignore_duplicates: leaves the rows that exist as they are.
        """
        query = "" if on_conflict is None else f"?on_conflict={quote(on_conflict, safe='')}"
        resolution = "ignore-duplicates" if ignore_duplicates else "merge-duplicates"
        return self._write_many(query, rows, _prefer(returning, f"resolution={resolution}"))

    def _path(self, *key: object) -> str:
        return fence_path(self._fence, "tables", self.name, *key)

    def _page(self, query: str) -> tuple[Sequence[Row], str | None]:
        """Returns the rows, and the query of the next page."""
        rows, headers = self._send(RowRequest("GET", f"{self._path()}?{query}", self._fence))
        # Only the query of the link, because a proxy may serve the gateway under another path.
        link = re.search(r'\?([^>]*)>; rel="next"', headers.get("link", ""))
        return rows, link[1] if link else None

    def _write(
        self, method: str, key: Sequence[object], columns: Columns, headers: Mapping[str, str]
    ) -> Written:
        path = self._path(*key)
        response = self._send(RowRequest(method, path, self._fence, to_json(columns), headers))
        if not _has_rows(response):
            return Written(parse_key(response.value["key"]), response.value["version"])
        encoded_key = re.sub(
            r"^.*?/v1/fences/[^/]+/tables/[^/]+/", "", response.headers.get("location", path)
        )
        return Written(parse_key(encoded_key), _version(response.headers), response.value)

    def _write_many(self, query: str, rows: Iterable[Columns], headers: Mapping[str, str]) -> WrittenRows:
        response = self._send(
            RowRequest("POST", self._path() + query, self._fence, to_json([*rows]), headers)
        )
        if _has_rows(response):
            return WrittenRows(rows=response.value)
        return WrittenRows(response.value["inserted"], response.value["updated"])


def _awaitable[**Arguments, Result](
    method: Callable[Concatenate[Table, Arguments], Result],
) -> Callable[Concatenate[AsyncTable, Arguments], Coroutine[Any, Any, Result]]:
    @functools.wraps(method)
    async def call(self: AsyncTable, /, *arguments: Arguments.args, **options: Arguments.kwargs) -> Result:
        return await without_blocking(
            self._send, lambda send: method(Table(send, self._fence, self.name), *arguments, **options)
        )

    return call


class AsyncTable:
    """`Table` for asyncio. Made by `async_table`. A write whose task is cancelled may still happen."""

    def __init__(self, send: Send, fence: str, name: str) -> None:
        self._send, self._fence, self.name = send, fence, name

    get = _awaitable(Table.get)
    get_versioned = _awaitable(Table.get_versioned)
    insert = _awaitable(Table.insert)
    put = _awaitable(Table.put)
    patch = _awaitable(Table.patch)
    delete = _awaitable(Table.delete)
    insert_many = _awaitable(Table.insert_many)
    upsert_many = _awaitable(Table.upsert_many)
    _page = _awaitable(Table._page)

    async def list(
        self,
        where: Mapping[str, Filter] | None = None,
        *,
        select: str | None = None,
        order: str | None = None,
        page_size: int | None = None,
        **filters: Filter,
    ) -> AsyncIterator[Row]:
        """`Table.list`, for `async for`."""
        query: str | None = _list_query(where, filters, select=select, order=order, limit=page_size)
        while query is not None:
            rows, query = await self._page(query)
            for row in rows:
                yield row


def key_values(key: object) -> Sequence[object]:
    values = key if isinstance(key, tuple | list) else (key,)
    if not values:
        raise ValueError("the key is empty: pass a value for each of its columns")
    return values


def parse_key(encoded: str) -> str | tuple[str, ...]:
    values = tuple(map(unquote, encoded.split("/")))
    return values[0] if len(values) == 1 else values


def _list_query(where: Mapping[str, Filter] | None, filters: Mapping[str, Filter], **options: object) -> str:
    parameters = [(name, value) for name, value in options.items() if value is not None]
    for column, given in itertools.chain((where or {}).items(), filters.items()):
        conditions = given if isinstance(given, list | tuple) else [given]
        # A filter that was dropped would select all rows.
        if not conditions or not all(isinstance(condition, str) for condition in conditions):
            raise TypeError(f'the filter for the column "{column}" must be a string such as "eq.7"')
        parameters += [(f'"{column}"', condition) for condition in conditions]
    return urlencode(parameters, quote_via=quote)


def _conditions(if_match: str | None, if_absent: bool = False) -> dict[str, str]:
    headers = {"If-None-Match": "*"} if if_absent else {}
    if if_match is not None:
        if not re.fullmatch(r"\*|-?[0-9]+", if_match):
            raise ValueError('if_match must be the version of a row, or "*"')
        headers["If-Match"] = if_match if if_match == "*" else f'"{if_match}"'
    return headers


def _prefer(returning: bool, *others: str) -> dict[str, str]:
    preferences = ("return=representation", *others) if returning else others
    return {"Prefer": ", ".join(preferences)} if preferences else {}


def _has_rows(response: RowResponse) -> bool:
    return "return=representation" in response.headers.get("preference-applied", "")


def _version(headers: Mapping[str, str]) -> str | None:
    return headers.get("etag", "").removeprefix("W/").strip('"') or None
