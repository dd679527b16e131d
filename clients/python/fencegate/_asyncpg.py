"""Hooks the guard into asyncpg, by wrapping the methods that send a statement."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from typing import Any

import asyncpg
from asyncpg.cursor import BaseCursor
from asyncpg.prepared_stmt import PreparedStatement

from ._guard import MARK, Guard, Text, replace_method, states

Method = Callable[..., Any]

_execute, _fetchval = asyncpg.Connection.execute, asyncpg.Connection.fetchval
_fetchval_prepared = PreparedStatement.fetchval


def hook(connection: Any) -> None:
    """There is no mutex: asyncpg refuses a statement while another one runs."""


class AsyncpgGuard(Guard):
    is_async = True

    async def execute(self, sql: str, *parameters: object) -> Any:
        if not parameters:
            return await _execute(self.connection, sql)
        sql %= tuple(f"${number + 1}" for number in range(len(parameters)))
        if not await self._is_pooled():
            return await _fetchval(self.connection, sql, *parameters)
        # Behind a pooler, a prepared statement lasts for one transaction, and needs a name of its own.
        is_alone = not self.is_in_transaction()
        try:
            if is_alone:
                await _execute(self.connection, "begin")
            statement = await self.connection.prepare(sql, name=f"fencegate_{uuid.uuid4().hex}")
            return await _fetchval_prepared(statement, *parameters)
        finally:
            if is_alone:
                await _execute(self.connection, "commit")

    async def _is_pooled(self) -> bool:
        if self.state.is_pooled is None:
            status = await _execute(self.connection, f"select where pg_backend_pid() = {self.process_id()}")
            self.state.is_pooled = status == "SELECT 0"
        return self.state.is_pooled

    async def close(self) -> None:
        self.connection.terminate()

    def is_in_transaction(self) -> bool:
        return not self.connection.is_closed() and self.connection.is_in_transaction()

    def is_marked(self) -> bool:
        return not self.connection.is_closed() and getattr(self.connection.get_settings(), MARK, "") == "on"

    def process_id(self) -> int:
        return int(self.connection.get_server_pid())


def _guard_method(name: str) -> Callable[[Method], Method]:
    # The others use up their input.
    is_repeatable = name in ("execute", "fetch", "fetchrow", "fetchval")

    def guard_method(original: Method) -> Method:
        async def method(sender: Any, *arguments: Any, **options: Any) -> Any:
            connection = getattr(sender, "_connection", sender)
            state = states.get(connection)
            if state is None:
                return await original(sender, *arguments, **options)

            def text() -> Text:
                if name.startswith("copy"):
                    return "copy"
                if sender is not connection:
                    return str(sender._query)
                return arguments[0] if arguments else options.get("query", options.get("command"))

            guard = AsyncpgGuard(connection, state)
            if is_repeatable:
                return await guard.run(text, lambda: original(sender, *arguments, **options))
            async with guard.guarding(text):
                return await original(sender, *arguments, **options)

        return method

    return guard_method


_QUERIES = ["fetch", "fetchrow", "fetchval", "fetchmany", "executemany"]
_COPIES = ["copy_from_table", "copy_from_query", "copy_to_table", "copy_records_to_table"]
for _class, _names in (
    (asyncpg.Connection, ["execute", *_QUERIES, *_COPIES]),
    (PreparedStatement, _QUERIES),
    (BaseCursor, ["_bind", "_bind_exec"]),
):
    for _name in _names:
        if _name != "fetchmany" or hasattr(_class, _name):  # Since asyncpg 0.30
            replace_method(_class, _name, _guard_method(_name))
