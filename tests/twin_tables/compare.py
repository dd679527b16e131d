#!/usr/bin/env python3
"""Sends generated requests to one table, and the equivalent SQL to its twin: `make test-twin-tables`.

Both must end with the same rows, the same SQLSTATE, and the same number of runs of each trigger. The
upserts of keys.py have a second judge: the same rows, sent to a third table one at a time.

DATABASE_URL names a database with fencegate's schema, which may have Citus. SEEDS=100 tries more pairs of
tables, and FENCEGATE_SEED=7 repeats one.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import partial
from http.client import HTTPConnection
from random import Random
from typing import Any, NamedTuple

import keys
import psycopg
import writes
from keys import FENCE_MISMATCH, KeyedTables
from tables import FENCE, FUNCTIONS, ISOLATION_LEVELS, Pair
from writes import Write

from servers import Servers, accepts_connections, fencegate

Connection = psycopg.Connection[tuple[Any, ...]]
Tables = Pair | KeyedTables

URL = os.environ["DATABASE_URL"]
WRITES = 25
# Longer than a lock timeout after which a gateway might begin again.
BLOCKED_SECONDS = 0.4


class Outcome(NamedTuple):
    sqlstate: str | None
    rows: list[Any]
    # Not after an error: the gateway looks for its row by writing parts of the body again.
    trigger_runs: dict[str, int] | None


def role(isolation: str) -> str:
    return isolation.replace(" ", "_")


def url_of(isolation: str) -> str:
    return URL.replace("postgres@", f"{role(isolation)}@")


def column(connection: Connection, query: str) -> list[Any]:
    return [row[0] for row in connection.execute(query.encode())]


class Comparison:
    def __init__(self, pair: Tables, port: int, token: str) -> None:
        self.pair = pair
        self.port = port
        self.token = token
        self.admin = psycopg.connect(URL, autocommit=True)
        self.user = psycopg.connect(url_of(pair.isolation), autocommit=True)

    def close(self) -> None:
        self.admin.close()
        self.user.close()

    def request(self, write: Write, side: str = "served") -> str | None:
        headers = {"Fencing-Token": self.token}
        if write.resolution:
            headers["Prefer"] = f"resolution={write.resolution}"
        path = f"/v1/fences/{FENCE}/tables/{self.pair.name(side)}{write.path}"
        with closing(HTTPConnection("127.0.0.1", self.port)) as gateway:
            gateway.request(write.method, path, json.dumps(write.body) if write.body else None, headers)
            response = gateway.getresponse()
            body = response.read()
        if response.status < 300:
            return None
        problem = json.loads(body)
        is_mismatch = problem["type"].endswith(":fence-mismatch")
        return FENCE_MISMATCH if is_mismatch else str(problem.get("sqlstate", body))

    def single_requests(self, write: Write) -> str | None:
        assert isinstance(write.body, list)
        errors = (self.request(replace(write, body=[row]), "single") for row in write.body)
        return next(filter(None, errors), None)

    def statement(self, write: Write) -> str | None:
        try:
            self.user.execute(write.sql.format(table=self.pair.name("twin")).encode())
        except psycopg.DatabaseError as error:
            return error.sqlstate
        return None

    def trigger_runs(self, table: str) -> dict[str, int]:
        query = """select substr(sequencename, length(%(prefix)s) + 1), coalesce(last_value, 0)
                     from pg_sequences where starts_with(sequencename, %(prefix)s)"""
        return {name: runs for name, runs in self.admin.execute(query, {"prefix": f"{table}_"})}

    def until_blocked(self, result: Future[str | None]) -> None:
        waiters = "select from pg_locks where not granted and pg_backend_pid() = any (pg_blocking_pids(pid))"
        # On Citus, the write waits at a worker.
        while not (result.done() or self.pair.distribution or self.admin.execute(waiters).rowcount):
            time.sleep(0.02)
        time.sleep(BLOCKED_SECONDS)

    def outcome(self, side: str, write: Write) -> Outcome:
        table = self.pair.name(side)
        before = self.trigger_runs(table)
        send: dict[str, Callable[[Write], str | None]] = {
            "served": self.request,
            "twin": self.statement,
            "single": self.single_requests,
        }
        with ThreadPoolExecutor(1) as pool, self.admin.transaction():
            if write.blocker:
                self.admin.execute("select fencegate.enter(%s, %s)", [FENCE, self.token])
                self.admin.execute(write.blocker.format(table=table).encode())
            result = pool.submit(send[side], write)
            if write.blocker:
                self.until_blocked(result)
        runs = {name: runs - before[name] for name, runs in self.trigger_runs(table).items()}
        rows = self.admin.execute(self.pair.state(side).encode()).fetchall()
        return Outcome(result.result(), rows, None if result.result() else runs)

    def next_write(self, random: Random) -> Write:
        if isinstance(self.pair, KeyedTables):
            return self.pair.write(random)
        existing = column(self.admin, f"select id from {self.pair.name('twin')} order by id")
        write = writes.generate(random, self.pair, existing)
        return replace(write, blocker="") if random.random() < 0.8 else write

    def first_difference(self) -> str | None:
        random = Random(self.pair.seed)
        for _ in range(WRITES):
            write = self.next_write(random)
            served = self.outcome("served", write)
            # Requests of one row each are not rolled back together.
            for side in ["twin"] if served.sqlstate else self.pair.sides[1:]:
                for name, ours, theirs in zip(
                    Outcome._fields, served, self.outcome(side, write), strict=True
                ):
                    if ours != theirs:
                        return f"{name} of {self.pair}\n  {write}\n  served: {ours}\n  {side}: {theirs}"
        return None


def create_tables(admin: Connection, pairs: list[Tables]) -> None:
    admin.execute(FUNCTIONS + keys.FUNCTIONS)
    for isolation in ISOLATION_LEVELS:
        name = role(isolation)
        statements = f"""
            create role {name} login; alter role {name} set default_transaction_isolation = '{isolation}';
            grant usage on schema fencegate to {name}; grant all on all tables in schema fencegate to {name};
            grant execute on all routines in schema fencegate to {name}"""
        admin.execute(statements.encode())
    for pair in pairs:
        for side in pair.sides:
            for statement in pair.create(side):
                admin.execute(statement.encode())


def start_gateway(servers: Servers, isolation: str, pairs: list[Tables]) -> int:
    port = servers.free_port()
    command = [fencegate(), "serve", f"--listen=127.0.0.1:{port}", f"--store={url_of(isolation)}"]
    command += [pair.flag() for pair in pairs if pair.isolation == isolation]
    servers.start(role(isolation), command, partial(accepts_connections, port))
    return port


def main() -> int:
    seed = os.environ.get("FENCEGATE_SEED")
    seeds = [int(seed)] if seed else range(int(os.environ.get("SEEDS", 24)))
    with psycopg.connect(URL, autocommit=True) as admin:
        on_citus = "citus" in column(admin, "select extname from pg_extension")
        version = admin.info.server_version // 10000
        pairs: list[Tables] = [Pair.generate(seed, on_citus) for seed in seeds]
        pairs += [KeyedTables.generate(seed, on_citus, version) for seed in seeds]
        create_tables(admin, pairs)
        [token] = column(admin, f"select fencegate.acquire('{FENCE}', '1 h')")
    with Servers() as servers, ThreadPoolExecutor(4) as pool:
        ports = {isolation: start_gateway(servers, isolation, pairs) for isolation in ISOLATION_LEVELS}

        def compare(pair: Tables) -> str | None:
            with closing(Comparison(pair, ports[pair.isolation], token)) as comparison:
                return comparison.first_difference()

        differences = [difference for difference in pool.map(compare, pairs) if difference]
    print(*differences, f"{len(differences)} of {len(pairs)} pairs of tables differ", sep="\n")
    return 1 if differences else 0


if __name__ == "__main__":
    sys.exit(main())
