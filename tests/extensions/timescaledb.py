#!/usr/bin/env python3
"""Protected hypertables of TimescaleDB, judged by the rows: `tests/run/extensions timescaledb`.

FENCEGATE_TEST_POSTGRES=/path/to/bin chooses a Postgres that has TimescaleDB.
"""

import psycopg
from node import Node

from servers import ROOT, Servers

INSERT = "insert into reading values (now(), 'f', 1), (now() - interval '30 days', 'f', 1)"


def error_of(node: Node, statement: str) -> str:
    try:
        node.sql(statement)
    except psycopg.Error as error:
        return str(error)
    return ""


def check(node: Node, protect: str) -> None:
    node.sql("create table reading (at timestamptz not null, sensor text, value int)")
    node.sql("select create_hypertable('reading', 'at')")
    node.sql(protect)
    token = node.sql("select fencegate.acquire('f')")
    with node.connect() as connection, connection.transaction():
        connection.execute("select fencegate.enter('f', %s)", [token])
        connection.execute(INSERT)
    node.sql("select fencegate.release('f', %s)", token)
    chunk = node.sql("select show_chunks('reading')::text")
    for write in [INSERT, "update reading set value = 5", "truncate reading", f"delete from {chunk}"]:
        assert "refused" in error_of(node, write), write
    assert node.sql("select sum(value) from reading") == 2

    assert "TimescaleDB refuses the triggers" in error_of(node, protect)
    node.sql("select fencegate.unprotect('reading')")
    node.sql(INSERT)
    node.sql("drop table reading")


if __name__ == "__main__":
    with Servers() as servers:
        server = Node(servers, "timescaledb")
        server.sql((ROOT / "sql/schema.sql").read_text())
        check(server, "select fencegate.protect('reading', fence => 'f')")
        check(server, "select fencegate.protect('reading', fence_column => 'sensor')")
    print("2 passed, 0 failed")
