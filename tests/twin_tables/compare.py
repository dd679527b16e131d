#!/usr/bin/env python3
"""Sends generated requests to one table, and the equivalent SQL to its twin: `tests/run/twin-tables`.

Both must end with the same rows, the same SQLSTATE, and the same number of runs of each trigger. The
upserts of keys.py have a second judge: the same rows, sent to a third table one at a time.

The servers are those of the production setup, with a login and a gateway for each isolation level. An
argument names another database with fencegate's schema, such as one with Citus. SEEDS=100 tries more pairs of
tables, and FENCEGATE_SEED=7 repeats one.
"""

import json
import os
import ssl
import sys
import time
import uuid
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from http.client import HTTPSConnection
from random import Random
from typing import Any, NamedTuple

import keys
import psycopg
import writes
from keys import FENCE_MISMATCH, KeyedTables
from tables import FENCE, FUNCTIONS, ISOLATION_LEVELS, Pair
from writes import Write

from production import Production, scram_secret
from servers import Servers

Connection = psycopg.Connection[tuple[Any, ...]]
Tables = Pair | KeyedTables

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


def column(connection: Connection, query: str) -> list[Any]:
    return [row[0] for row in connection.execute(query.encode())]


class Comparison:
    def __init__(self, pair: Tables, production: Production, proxy: str, token: str) -> None:
        self.pair = pair
        self.random = Random(pair.seed)
        tls = ssl.create_default_context(cafile=production.variables["GATEWAY_CA"])
        self.gateway = HTTPSConnection(proxy.removeprefix("https://"), context=tls)
        self.key = production.variables["GATEWAY_API_KEY"]
        self.token = token
        self.admin = psycopg.connect(production.variables["DATABASE_URL"], autocommit=True)
        self.user = psycopg.connect(production.url_of(role(pair.isolation)), autocommit=True)

    def close(self) -> None:
        self.gateway.close()
        self.admin.close()
        self.user.close()

    def request(self, write: Write, side: str = "served") -> str | None:
        headers = {"Authorization": f"Bearer {self.key}", "Fencing-Token": self.token}
        if write.resolution:
            headers["Prefer"] = f"resolution={write.resolution}"
        path = f"/v1/fences/{FENCE}/tables/{self.pair.name(side)}{write.path}"
        # Half of the requests have a key, and are sent twice.
        has_key = self.random.random() < 0.5
        if has_key:
            headers["Idempotency-Key"] = str(uuid.uuid4())

        def send() -> tuple[int, bytes]:
            self.gateway.request(write.method, path, json.dumps(write.body) if write.body else None, headers)
            response = self.gateway.getresponse()
            return response.status, response.read()

        status, body = send()
        if status < 300:
            return "the retry got another answer" if has_key and send() != (status, body) else None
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


def create_logins(admin: Connection, password: str, has_shipped_roles: bool) -> None:
    for isolation in ISOLATION_LEVELS:
        name = role(isolation)
        statements = f"""
            create role {name} login password '{scram_secret(password)}';
            alter role {name} set default_transaction_isolation = '{isolation}';"""
        if has_shipped_roles:
            statements += f"grant fencegate_gateway to {name}; alter role {name} set role fencegate_gateway"
        else:
            statements += f"""
                grant usage on schema fencegate to {name};
                grant all on all tables in schema fencegate to {name};
                grant execute on all routines in schema fencegate to {name}"""
        admin.execute(statements.encode())


def create_tables(owner: Connection, pairs: list[Tables]) -> None:
    owner.execute(FUNCTIONS + keys.FUNCTIONS)
    for pair in pairs:
        for side in pair.sides:
            for statement in pair.create(side):
                owner.execute(statement.encode())


def start_gateway(production: Production, isolation: str, pairs: list[Tables]) -> str:
    """Returns the URL of its proxy."""
    port = production.servers.free_port()
    flags = [pair.flag() for pair in pairs if pair.isolation == isolation]
    production.start_gateway(port, f"--store={production.store_url_of(role(isolation))}", *flags)
    return production.start_proxy(port, port)


def main(production: Production, other_database: str | None) -> int:
    if other_database:
        production.variables |= {"DATABASE_URL": other_database, "APP_DATABASE_URL": other_database}
    else:
        production.start_database()
    production.start_lock_service("etcd")
    production.configure_gateways()
    seed = os.environ.get("FENCEGATE_SEED")
    seeds = [int(seed)] if seed else range(int(os.environ.get("SEEDS", 24)))
    with psycopg.connect(production.variables["DATABASE_URL"], autocommit=True) as admin:
        on_citus = "citus" in column(admin, "select extname from pg_extension")
        version = admin.info.server_version // 10000
        pairs: list[Tables] = [Pair.generate(seed, on_citus) for seed in seeds]
        pairs += [KeyedTables.generate(seed, on_citus, version) for seed in seeds]
        create_logins(admin, production.password, has_shipped_roles=not other_database)
        if not on_citus:
            admin.execute("create extension btree_gist")
        with psycopg.connect(production.variables["APP_DATABASE_URL"], autocommit=True) as owner:
            create_tables(owner, pairs)
        [token] = column(admin, f"select fencegate.acquire('{FENCE}', '1 h')")
    with ThreadPoolExecutor(4) as pool:
        used = {pair.isolation for pair in pairs}
        proxies = {isolation: start_gateway(production, isolation, pairs) for isolation in used}

        def compare(pair: Tables) -> str | None:
            with closing(Comparison(pair, production, proxies[pair.isolation], token)) as comparison:
                return comparison.first_difference()

        differences = [difference for difference in pool.map(compare, pairs) if difference]
    print(*differences, f"{len(differences)} of {len(pairs)} pairs of tables differ", sep="\n")
    return 1 if differences else 0


if __name__ == "__main__":
    with Servers() as servers:
        sys.exit(main(Production(servers), sys.argv[1] if len(sys.argv) > 1 else None))
