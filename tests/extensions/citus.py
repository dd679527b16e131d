#!/usr/bin/env python3
"""fencegate on Citus with a coordinator and two workers, judged by the rows: `tests/run/extensions citus`.

    citus.py [CLIENT ...]      also tests the guards of these clients, which have to be built: python go

FENCEGATE_TEST_POSTGRES=/path/to/bin chooses a Postgres that has Citus.
"""

import json
import os
import secrets
import signal
import subprocess
import sys
import time
import traceback
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any

import psycopg
from node import Connection, Node
from process import Process
from run import CLIENTS

from servers import ROOT, Servers, accepts_connections, fencegate

TIMEOUT = 30
# The test recovers commits itself.
SETTINGS = ["citus.shard_count = 4", "citus.recover_2pc_interval = -1"]


def until(condition: Callable[[], Any]) -> Any:
    """Waits until the condition returns a true value, and returns that."""
    deadline = time.monotonic() + TIMEOUT
    while not (value := condition()):
        assert time.monotonic() < deadline, f"the condition did not hold within {TIMEOUT} s"
        time.sleep(0.02)
    return value


class Cluster:
    """The table `behaviour` is distributed. It has a row for each fence, as the clients' adapters expect."""

    def __init__(self, servers: Servers) -> None:
        self.servers = servers
        self.coordinator, *self.workers = (Node(servers, "citus", *SETTINGS) for _ in range(3))
        self.sql = self.coordinator.sql
        self.sql("select citus_set_coordinator_host('127.0.0.1', %s)", self.coordinator.port)
        for worker in self.workers:
            self.sql("select citus_add_node('127.0.0.1', %s)", worker.port)
        assert self.fencegate("migrate")[0] == 0
        self.sql("create table behaviour (fence text primary key, value int not null)")
        self.sql("select create_distributed_table('behaviour', 'fence')")

    def fencegate(self, *arguments: str, store: str = "") -> tuple[int, str]:
        """Runs the CLI, and returns its exit status and all that it has printed."""
        command = [fencegate(), *arguments, "--store", store or self.coordinator.url]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
        return done.returncode, done.stdout + done.stderr

    def new_row(self, worker: Node) -> str:
        """Inserts a row with the value 0 on this worker, and returns its key."""
        placement = """select nodeport from pg_dist_shard_placement
                        where shardid = get_shard_id_for_distribution_column('behaviour', %s::text)"""
        while self.sql(placement, key := "f" + secrets.token_hex(8)) != worker.port:
            pass
        self.sql("insert into behaviour values (%s, 0)", key)
        return key

    def value(self, key: str) -> Any:
        return self.sql("select value from behaviour where fence = %s", key)

    def acquire(self, fence: str) -> str:
        """Waits for a lease that expires at once. Its token writes until the next call."""
        return str(until(lambda: self.sql("select fencegate.acquire(%s, '100 ms')", fence)))

    def until_worker_is_asked(self) -> Any:
        """Waits until a session that has entered a fence waits for a worker. Returns its name there."""
        name = """select 'citus_internal gpid=' || citus_calculate_gpid(citus_coordinator_nodeid(), pid)
                    from pg_stat_activity a join pg_locks l using (pid)
                   where l.locktype = 'advisory' and l.objsubid = 1
                     and a.state = 'active' and a.wait_event is not null"""
        return until(lambda: self.sql(name))

    @contextmanager
    def paused(self, worker: Node) -> Iterator[None]:
        """Pauses the worker's open sessions."""
        sessions = "select array_agg(pid) from pg_stat_activity where application_name like 'citus_internal%'"
        pids = worker.sql(sessions)

        def send(number: int) -> None:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)

        send(signal.SIGSTOP)
        try:
            yield
        finally:
            send(signal.SIGCONT)


def enter(connection: Connection, fence: str, token: str) -> None:
    connection.execute("select fencegate.enter(%s, %s)", [fence, token])


def increment(connection: Connection, *keys: str) -> None:
    for key in keys:
        connection.execute("update behaviour set value = value + 1 where fence = %s", [key])


def paused_writer_changes_no_worker(cluster: Cluster) -> None:
    keys = [cluster.new_row(worker) for worker in cluster.workers]
    fence, token = keys[0], cluster.acquire(keys[0])
    with closing(cluster.coordinator.connect()) as writer:
        with writer.transaction():
            enter(writer, fence, token)
            increment(writer, *keys)
        writer.execute("begin")
        enter(writer, fence, token)
        increment(writer, *keys)
        cluster.acquire(fence)
        with suppress(psycopg.OperationalError):
            writer.execute("commit")
    with cluster.coordinator.connect() as late, suppress(psycopg.DatabaseError), late.transaction():
        enter(late, fence, token)
        increment(late, *keys)
    assert [cluster.value(key) for key in keys] == [1, 1]


def write_at_a_paused_worker_is_rolled_back(cluster: Cluster, has_begin: bool) -> None:
    worker = cluster.workers[0]
    key = cluster.new_row(worker)
    token = cluster.acquire(key)
    with closing(cluster.coordinator.connect()) as writer, ThreadPoolExecutor(1) as pool:

        def write() -> None:
            with writer.transaction() if has_begin else writer.pipeline():
                enter(writer, key, token)
                increment(writer, key)

        # This opens the writer's session on the worker.
        write()
        with cluster.paused(worker):
            pool.submit(write)
            name = cluster.until_worker_is_asked()
            sessions = partial(worker.sql, "select 1 from pg_stat_activity where application_name = %s", name)
            cluster.acquire(key)
            assert sessions() and cluster.value(key) == 1
        until(lambda: not sessions())
    assert cluster.value(key) == 1, "the row has changed after the takeover"


def commit_at_a_paused_worker_delays_the_takeover(cluster: Cluster) -> None:
    key = cluster.new_row(cluster.workers[0])
    with closing(cluster.coordinator.connect()) as writer, ThreadPoolExecutor(1) as pool:
        writer.execute("begin")
        enter(writer, key, cluster.acquire(key))
        increment(writer, key)
        with cluster.paused(cluster.workers[0]):
            pool.submit(writer.execute, "commit")
            cluster.until_worker_is_asked()
            with suppress(psycopg.errors.LockNotAvailable):
                cluster.acquire(key)
                raise AssertionError("the fence was granted before the commit")
    cluster.acquire(key)
    assert cluster.value(key) == 1


def killed_worker_rolls_back_the_whole_transaction(cluster: Cluster) -> None:
    keys = [cluster.new_row(worker) for worker in cluster.workers]
    with closing(cluster.coordinator.connect()) as writer:
        writer.execute("begin")
        enter(writer, keys[0], cluster.acquire(keys[0]))
        increment(writer, *keys)
        cluster.workers[1].crash()
        with suppress(psycopg.DatabaseError):
            writer.execute("commit")
    # Leases need no worker.
    cluster.acquire(keys[0])
    cluster.workers[1].start()
    assert [cluster.value(key) for key in keys] == [0, 0]


def next_holder_locks_rows_to_see_a_commit_that_a_killed_worker_has_missed(cluster: Cluster) -> None:
    """A documented limit: until Citus has recovered the commit, a plain read returns the old row."""

    def set_standbys(names: str) -> None:
        cluster.sql(f"alter system set synchronous_standby_names = '{names}'")
        cluster.sql("select pg_reload_conf()")
        until(lambda: cluster.sql("show synchronous_standby_names") == names)

    def is_waiting(node: Node, event: str) -> Any:
        return node.sql("select count(*) from pg_stat_activity where wait_event = %s", event)

    keys = [cluster.new_row(worker) for worker in cluster.workers]
    fence, token, worker = keys[0], cluster.acquire(keys[0]), cluster.workers[1]
    with closing(cluster.coordinator.connect()) as writer, ThreadPoolExecutor(1) as pool:
        # This stops the commit between its two phases.
        set_standbys("missing")
        writer.execute("begin")
        enter(writer, fence, token)
        increment(writer, *keys)
        commit = pool.submit(writer.execute, "commit")
        until(lambda: is_waiting(cluster.coordinator, "SyncRep"))
        worker.crash()
        set_standbys("")
        commit.result()
        worker.start()
        cluster.acquire(fence)
        assert [cluster.value(key) for key in keys] == [1, 0]
        locked = pool.submit(cluster.sql, "select value from behaviour where fence = %s for update", keys[1])
        until(lambda: is_waiting(worker, "transactionid"))
        cluster.sql("select recover_prepared_transactions()")
        assert locked.result() == 1


def guard_refuses_stale_writes(cluster: Cluster, client: str) -> None:
    key = cluster.new_row(cluster.workers[0])
    with closing(Process(CLIENTS[client], cluster.coordinator.url, None)) as process:
        answers = [process.ask(f"lock 600000 30000 {key}"), process.ask("write 1")]
        cluster.sql("select fencegate.force_release(%s)", key)
        answers.append(process.ask("write 2"))
        assert answers == ["held", "written", "LeaseLost"], (answers, process.printed_errors())
    assert cluster.value(key) == 1


def start_gateway(cluster: Cluster, fence: str, route: str, *flags: str) -> Callable[..., tuple[int, Any]]:
    """Returns a function that sends requests below this route, as the holder of the fence."""
    port = cluster.servers.free_port()
    serve = [fencegate(), "serve", f"--listen=127.0.0.1:{port}", f"--store={cluster.coordinator.url}"]
    cluster.servers.start(f"gateway-{port}", [*serve, *flags], lambda: accepts_connections(port))
    token = cluster.acquire(fence)

    def send(method: str, path: str, row: object = None, **headers: str) -> tuple[int, Any]:
        url = f"http://127.0.0.1:{port}/v1/fences/{fence}/{route}{path}"
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        headers |= {"Fencing-Token": token, "Content-Type": "application/json"}
        body = None if row is None else json.dumps(row).encode()
        try:
            response = urllib.request.urlopen(urllib.request.Request(url, body, headers, method=method))
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, json.loads(response.read() or "null")

    return send


def expect(status: int, response: tuple[int, Any]) -> None:
    assert response[0] == status, response


def gateway_writes_distributed_rows(cluster: Cluster) -> None:
    fence, key = "billing", cluster.new_row(cluster.workers[0])
    send = start_gateway(cluster, fence, "tables/behaviour", f"--table=behaviour:fence={fence}")
    expect(201, send("PUT", "/put", {"value": 5}))
    expect(200, send("PUT", "/put", {"value": 6}, Idempotency_Key="k"))
    expect(412, send("PATCH", "/put", {"value": 7}, If_Match='"1"'))
    expect(200, send("PATCH", "/put", {"value": 8}, If_Match="*"))
    expect(422, send("PATCH", "/put", {"fence": "moved", "value": 9}))
    assert send("GET", "/put") == (200, {"fence": "put", "value": 8})
    expect(204, send("DELETE", "/put"))
    expect(201, send("POST", "", {"fence": "posted", "value": 9}))
    expect(409, send("POST", "", {"fence": "posted", "value": 10}))
    assert (cluster.value("put"), cluster.value("posted")) == (None, 9)
    expect(200, send("PATCH", f"/{key}", {"value": 1}))
    cluster.acquire(fence)
    expect(412, send("PATCH", f"/{key}", {"value": 2}))
    assert cluster.value(key) == 1


def gateway_names_the_remedy_for_distributed_records(cluster: Cluster) -> None:
    send = start_gateway(cluster, "records", "records")
    remedy = "select undistribute_table('fencegate.record')"
    cluster.sql("select create_distributed_table('fencegate.record', 'fence', colocate_with => 'none')")
    responses = [send("PUT", "/a", 1), send("PUT", "/a", 1, Idempotency_Key="k"), send("DELETE", "/a")]
    printed = cluster.fencegate("write", "f", "a", "1", "--token", cluster.acquire("f"))[1]
    cluster.sql(remedy)
    assert all(status == 503 and remedy in problem["detail"] for status, problem in responses), responses
    assert remedy in printed, printed
    expect(201, send("PUT", "/a", 1))


def protect_says_what_citus_cannot_do(cluster: Cluster) -> None:
    status, printed = cluster.fencegate("protect", "behaviour", "--fence", "f")
    assert status != 0 and "Citus" in printed and "fencegate.enter" in printed, printed
    cluster.sql("create table on_coordinator (id int)")
    assert cluster.fencegate("protect", "on_coordinator", "--fence", "f")[0] == 0
    with suppress(psycopg.DatabaseError):
        cluster.sql("insert into on_coordinator values (1)")
    assert cluster.sql("select count(*) from on_coordinator") == 0


def doctor_wants_fencegate_on_the_coordinator(cluster: Cluster) -> None:
    assert cluster.fencegate("migrate")[0] == 0
    printed = cluster.fencegate("doctor")[1]
    assert "coordinator of Citus" in printed and "DOWN" not in printed and "UNSAFE" not in printed, printed
    status, printed = cluster.fencegate("doctor", store=cluster.workers[0].url)
    assert status == 69 and "worker of Citus" in printed, printed

    cluster.sql("select create_distributed_table('fencegate.record', 'fence', colocate_with => 'none')")
    status, printed = cluster.fencegate("doctor")
    remedy = "select undistribute_table('fencegate.record')"
    assert status == 69 and remedy in printed, printed
    cluster.sql(remedy)
    status, printed = cluster.fencegate("write", "f", "key", "1", "--token", cluster.acquire("f"))
    assert status == 0, printed


def rows_are_written_as_by_plain_sql(cluster: Cluster) -> None:
    command = [sys.executable, str(ROOT / "tests/twin_tables/compare.py")]
    url = cluster.coordinator.url + "?sslmode=disable"
    subprocess.run([*command, url], env={"SEEDS": "6", **os.environ}, check=True)


def main(clients: list[str]) -> int:
    if not set(clients) <= set(CLIENTS):
        sys.exit(__doc__)
    tests: list[partial[None]] = [
        partial(paused_writer_changes_no_worker),
        *(partial(write_at_a_paused_worker_is_rolled_back, has_begin=each) for each in (True, False)),
        partial(commit_at_a_paused_worker_delays_the_takeover),
        partial(killed_worker_rolls_back_the_whole_transaction),
        partial(next_holder_locks_rows_to_see_a_commit_that_a_killed_worker_has_missed),
        *(partial(guard_refuses_stale_writes, client=client) for client in clients),
        partial(gateway_writes_distributed_rows),
        partial(rows_are_written_as_by_plain_sql),
        partial(gateway_names_the_remedy_for_distributed_records),
        partial(protect_says_what_citus_cannot_do),
        partial(doctor_wants_fencegate_on_the_coordinator),
    ]
    failed = 0
    with Servers() as servers:
        cluster = Cluster(servers)
        for test in tests:
            try:
                test(cluster)
                print("ok  ", test.func.__name__, test.keywords or "", flush=True)
            except Exception:
                failed += 1
                print("FAIL", test.func.__name__, test.keywords or "", traceback.format_exc(), flush=True)
    print(f"{len(tests) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
