"""Leases from gateways on real etcd and ZooKeeper, and the lease of `fencegate run`."""

import asyncio
import re
import socket
import ssl
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import psycopg
import pytest
from conftest import URL, eventually
from support import Network, Sql, make_engine, pay, python, wait_for_renewal

import fencegate
from fencegate import Client, LeaseLost, LockHeld

Variables = dict[str, str]
pytestmark = pytest.mark.usefixtures("unpaid")
PAID = "select array_agg(id) from invoice where paid"


@pytest.fixture(scope="module")
def gateways() -> Iterator[Variables]:
    from servers import Servers
    from servers import fencegate as program

    with Servers() as servers:
        etcd, zookeeper = servers.etcd()["LOCKS_URL"], servers.zookeeper()["LOCKS_URL"]
        variables = servers.credentials()
        key, keys = re.findall(r"fgk_\w+|keys = .*", servers.run([program(), "key", "new", "locker"]))
        with (servers.folder / "clients.toml").open("a") as clients:
            clients.write(f'[clients.locker]\n{keys}\nrights = {{ "*" = ["lease"] }}\n')
        variables |= {"key for leases": key} | servers.gateway("secure", URL, etcd, True)
        for name, locks in (("etcd", etcd), ("zookeeper", zookeeper), ("other zookeeper", zookeeper)):
            variables |= servers.gateway(name, URL, locks, False)
        yield variables


@pytest.mark.parametrize("service", ["etcd", "zookeeper"])
def test_lock(gateways: Variables, service: str, fence: str, sql: Sql) -> None:
    engine, name = make_engine(), f"{fence} ä?#%"
    locks = Client(engine, gateway=gateways[service])
    with pytest.raises(LeaseLost), locks.lock(name, ttl=3) as lease:
        row = "select service || ' ' || number from fencegate.fences where name = %s"
        assert sql(row, name) == f"{service} {lease.token.number}"
        deadline = lease._grant.deadline
        eventually(lambda: lease._grant.deadline > deadline)
        pay(engine, 1)
        with ThreadPoolExecutor() as pool, pytest.raises(LockHeld):
            pool.submit(locks.lock(name, wait=0.1).acquire, guard=False).result()
        sql("select fencegate.force_release(%s)", name)
        pay(engine, 2)
    assert sql(PAID) == [1]


@pytest.mark.parametrize("service", ["postgres", "etcd", "zookeeper"])
def test_holder(gateways: Variables, service: str, fence: str, sql: Sql) -> None:
    dead = Network(gateways["etcd"])
    dead.go_down()
    locks = Client(URL) if service == "postgres" else Client(gateway=[dead.url, gateways[service]])
    name, label = f"{fence} ä?#%", "it's <b>"
    assert locks.holder(name) is None
    with locks.lock(name, ttl=50, label=label) as lease:
        holder = asyncio.run(locks.async_holder(name))
        granted_at = sql("select granted_at from fencegate.fences where name = %s", name)
    assert holder and holder.granted_at
    assert (holder.label, holder.number, holder.lock_service) == (label, lease.token.number, service)
    assert abs(holder.granted_at - granted_at).total_seconds() < 1
    assert service == "zookeeper" or 0 < (holder.expires_in or 0) <= 51
    eventually(lambda: locks.holder(name) is None)


@pytest.mark.parametrize("service", ["etcd", "zookeeper"])
def test_release_tells_of_a_loss(gateways: Variables, service: str, fence: str, sql: Sql) -> None:
    with pytest.raises(LeaseLost), Client(gateway=gateways[service]).lock(fence):
        sql("select fencegate.force_release(%s)", fence)
    assert Client(gateway=gateways[service]).lock(fence, wait=10).acquire().release()


def test_job_that_leaves_a_transaction_open_has_failed(gateways: Variables, fence: str, sql: Sql) -> None:
    for database in (URL, None):
        with closing(psycopg.connect(URL)) as connection, pytest.raises(RuntimeError, match="commit"):

            def work(lease, connection=connection):
                lease.enter(connection)
                connection.execute("update invoice set paid = true")

            Client(database, gateway=gateways["etcd"]).once_for(fence, "2026-12-26", work)
        locks = Client(gateway=gateways["etcd"])
        locks.lock(fence).acquire().release()
    with pytest.raises(ValueError, match="no time zone"):
        locks.once_for(fence, "2026-12-26 03:00", pytest.fail)
    assert locks.once_for(fence, "2026-12-26", list)
    outcomes = "select array_agg(outcome order by number) from fencegate.history where fence = %s and job"
    # The next holder may reach the database before a release, which then corrects the history.
    eventually(lambda: sql(outcomes, fence) == ["failed", "failed", "released"], 10)
    assert sql(PAID) is None


def test_job_that_reads_after_its_commit_is_done_at_once(gateways: Variables, fence: str, sql: Sql) -> None:
    engine = make_engine()
    with engine.connect() as connection:
        locks = Client(engine, gateway=gateways["etcd"])
        assert locks.once_for(fence, "2026-12-26", lambda: connection.exec_driver_sql("select 1").scalar())
        assert sql("select fencegate.done_for(%s) is not null", fence)


def test_open_read_is_no_failure_without_a_database(gateways: Variables, fence: str, sql: Sql) -> None:
    with closing(psycopg.connect(URL)) as connection:
        assert Client(gateway=gateways["etcd"]).once_for(fence, 0, lambda lease: lease.enter(connection))
    assert sql("select fencegate.done_for(%s) is not null", fence)


@pytest.mark.parametrize("gateway", ["secure", "zookeeper"])
def test_workers_without_a_database_share_fences(
    gateways: Variables, gateway: str, fence: str, sql: Sql
) -> None:
    names, stop = [f"{fence}:{number} ä?#%" for number in range(4)], threading.Event()
    holders = """select array_agg(right(label, 1) order by right(label, 1)) from fencegate.fences
                  where held and name = any (%s)"""
    # Spares the 15 seconds in which a new member does not count.
    age_slots = """with aged as (update fencegate.current_token set granted_at = granted_at - interval '1 min'
                                  where starts_with(name, %s) and holder is not null returning name)
                   select count(*) from aged"""
    key = (
        {"api_key": gateways["key for leases"], "ssl": gateways["GATEWAY_CA"]} if gateway == "secure" else {}
    )

    def work(label: str) -> None:
        locks = Client(gateway=gateways[gateway], **key)
        locks.share(fence, names, lambda lease: lease.wait(), label=label, stop=stop)

    with ThreadPoolExecutor() as pool:
        try:
            first = pool.submit(work, "a")
            eventually(lambda: sql(holders, names) == list("aaaa"))
            second = pool.submit(work, "b")
            eventually(lambda: sql(age_slots, f"{fence}.slot-") == 2)
            eventually(lambda: sql(holders, names) == list("aabb"))
        finally:
            stop.set()
        assert first.result() is second.result() is None
    eventually(lambda: sql(holders, names) is None)


def test_many_leases_outlast_slow_renewals(gateways: Variables, fence: str) -> None:
    names = [f"{fence}:{number}" for number in range(200)]
    with Network(gateways["etcd"]) as network, ThreadPoolExecutor(8) as pool:
        locks = Client(gateway=network.url)
        groups = [names[:20], *([name] for name in names[20:])]
        leases = list(pool.map(lambda group: locks.lock(*group).acquire(), groups))
        with network.delaying(2.5):
            wait_for_renewal(leases)
        assert all(pool.map(fencegate.Lease.release, leases))


def test_renewals_need_one_handshake_at_a_time(gateways: Variables, fence: str) -> None:
    running, counts = set[int](), list[int]()

    class SlowContext(ssl.SSLContext):
        def wrap_socket(self, *arguments: Any, **options: Any) -> ssl.SSLSocket:
            running.add(threading.get_ident())
            counts.append(len(running))
            time.sleep(0.2)
            connected = super().wrap_socket(*arguments, **options)
            running.remove(threading.get_ident())
            return connected

    context = SlowContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(gateways["GATEWAY_CA"])
    locks = Client(gateway=gateways["secure"], api_key=gateways["key for leases"], ssl=context)
    with locks.lock(*(f"{fence}:{number}" for number in range(20)), ttl=12) as lease:
        wait_for_renewal([lease])
        assert len(counts) > 1 and max(counts) == 1


def test_renewal_that_hangs_holds_up_no_other(gateways: Variables, fence: str) -> None:
    with Network(gateways["etcd"]) as network:
        locks = Client(gateway=network.url)
        with locks.lock(fence + "slow", ttl=24), locks.lock(fence, ttl=24) as lease:
            network.goes_silent_at = b"slow/lease"
            wait_for_renewal([lease])
            eventually(lambda: network.silent)
            assert network.silent <= network.connections.keys()  # That request is still waiting.


def test_silent_gateway_costs_no_lease_at_the_default_ttl(gateways: Variables, fence: str) -> None:
    with Network(gateways["etcd"]) as network:
        locks = Client(gateway=[network.url, gateways["etcd"]])
        leases = [locks.lock(f"{fence}:{number}").acquire() for number in range(3)]
        with network.delaying(600):
            wait_for_renewal(leases)
        assert all(lease.release() for lease in leases)


def test_retry_after_a_503_that_closes_gets_a_new_connection(gateways: Variables, fence: str) -> None:
    with Network(gateways["etcd"]) as network, ThreadPoolExecutor(3) as pool:
        locks = Client(gateway=network.url)
        with network.delaying(600):
            holders = pool.map(locks.holder, [fence] * 3)
            eventually(lambda: network.accepted == 3)
        assert not any(holders)
        network.replacement = b"HTTP/1.1 503 Unavailable\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
        network.loses_answer = lambda: network.accepted == 3
        assert locks.lock(fence, wait=0).acquire().release()


def test_renewals_work_under_gevent(gateways: Variables, fence: str) -> None:
    program = f"""
from gevent import monkey; monkey.patch_all()
import logging, sys, fencegate
logging.basicConfig(stream=sys.stdout)
locks = fencegate.Client(gateway={gateways["etcd"]!r})
with locks.lock(*(f"{fence}:{{number}}" for number in range(8)), ttl=9) as lease:
    deadlines = set()
    while len(deadlines) < 3 and not lease.wait(0.05):
        deadlines.add(lease._grant.deadline)
print(len(deadlines))
"""
    assert python(program).communicate()[0] == "3\n"


@pytest.mark.parametrize(
    "setup", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"]
)
def test_threads_for_renewals_close_their_files(setup: str, gateways: Variables, fence: str) -> None:
    program = f"""
{setup}
import os, time, fencegate
fencegate._threads.IDLE_THREAD_TIMEOUT = 0.2
locks = fencegate.Client(gateway={gateways["etcd"]!r})
def count():
    return len(os.listdir("/dev/fd"))
locks.lock("{fence}").acquire().release()
before = count()
with locks.lock(*(f"{fence}:{{number}}" for number in range(8)), ttl=6) as lease:
    first = lease._grant.deadline
    while lease._grant.deadline == first and not lease.wait(0.05):
        pass
    has_grown = count() > before
end = time.monotonic() + 30
while count() > before and time.monotonic() < end:
    time.sleep(0.05)
print(has_grown, count() - before)
"""
    assert python(program).communicate()[0] == "True 0\n"


def test_write_after_a_restart_waits_for_a_slow_renewal(gateways: Variables, fence: str, sql: Sql) -> None:
    engine = make_engine()
    with Client(engine, gateway=gateways["etcd"]).lock(fence, ttl=60), psycopg.connect(URL) as blocker:
        sql("update fencegate.current_token set server_run = 'earlier' where name = %s", fence)
        blocker.execute("select from fencegate.current_token where name = %s for no key update", [fence])
        with ThreadPoolExecutor() as pool:
            pool.submit(blocker.execute, "select pg_sleep(1); commit")
            pay(engine, 1)
    assert sql(PAID) == [1]


def test_renewal_moves_on_to_another_gateway(gateways: Variables, fence: str) -> None:
    network = Network(gateways["zookeeper"])
    locks = Client(gateway=[network.url, gateways["other zookeeper"]])
    with locks.lock(fence, ttl=4) as lease, network.cut_off():
        deadline = lease._grant.deadline
        eventually(lambda: lease._grant.deadline > deadline, 10)


def test_several_names_are_given_back(gateways: Variables, fence: str) -> None:
    locks, first, second = Client(gateway=gateways["etcd"]), fence + "1", fence + "2"
    blocker = locks.lock(second).acquire()
    with pytest.raises(LockHeld):
        locks.lock(second, first, wait=0).acquire()
    with ThreadPoolExecutor() as pool:
        # The first name is renewed while the client waits for the second one.
        waiter = pool.submit(locks.lock(second, first, ttl=2, wait=30).acquire)
        assert not blocker.wait(3)
        with pytest.raises(LockHeld):
            locks.lock(first, wait=0).acquire()
        blocker.release()
        lease = waiter.result()
    assert lease.token == f"{lease.tokens[second]} {lease.tokens[first]}"
    assert lease.release()


def test_cancelled_waiter_keeps_no_lease(gateways: Variables, fence: str) -> None:
    locks = Client(gateway=gateways["etcd"])

    async def wait() -> None:
        async with Client(gateway=gateways["etcd"]).lock(fence, ttl=600):
            pass

    async def main() -> None:
        async with locks.lock(fence):
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(wait(), 0.5)
        async with locks.lock(fence, wait=20):
            pass

    asyncio.run(main())


def test_once_limit_and_outcomes(gateways: Variables, fence: str, sql: Sql) -> None:
    locks = Client(URL, gateway=gateways["etcd"])
    with pytest.raises(ZeroDivisionError):
        locks.once(fence, 600, lambda: 1 / 0)
    assert not locks.once(fence, 600, list).ran
    assert sql("select outcome from fencegate.history where fence = %s", fence) == "failed"
    with locks.lock(fence, limit=2) as first, locks.lock(fence, limit=2) as second, pytest.raises(LockHeld):
        assert {first.name, second.name} == {f"{fence}.slot-1", f"{fence}.slot-2"}
        locks.lock(fence, limit=2, wait=0).acquire()


def test_key_tls_and_a_gateway_that_is_down(gateways: Variables, fence: str) -> None:
    url, key, authority = gateways["secure"], gateways["GATEWAY_API_KEY"], gateways["GATEWAY_CA"]
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        down = f"https://127.0.0.1:{closed.getsockname()[1]}"
        locks = Client(gateway=[down, url], api_key=key + "\n", ssl=authority)
        for _ in range(2):
            assert locks.lock(fence, wait=0).acquire().release()
        failures = {
            "does not answer": Client(gateway=down, api_key=key),
            "is not trusted": Client(gateway=url, api_key=key),
            "401 unauthenticated": Client(gateway=url, api_key=key + "x", ssl=authority),
        }
        for cause, client in failures.items():
            with pytest.raises(fencegate.Error, match=cause) as caught:
                client.lock(fence, wait=0).acquire()
            frames = caught.value.__traceback__.tb_next
            assert key not in "".join(
                traceback.TracebackException(None, caught.value, frames, capture_locals=True).format()
            )
    for address in ("localhost:7411", "https://me:secret@localhost", "http://localhost:secret"):
        with pytest.raises(ValueError, match="write https://HOST:PORT") as refused:
            Client(gateway=address)
        assert "secret" not in str(refused.value)


def test_job_shares_the_lease_of_run(fence: str, sql: Sql) -> None:
    """Its threads still take turns, and the job does not release the lease."""
    from servers import fencegate as program

    job = f"""
import concurrent.futures, time, fencegate, psycopg
locks, inside = fencegate.Client({URL!r}), []
def work(_):
    with locks.lock({fence!r}, "{fence}-own", wait=20) as lease, psycopg.connect({URL!r}) as connection:
        inside.append(1)
        time.sleep(0.05)
        lease.enter(connection)
        print(lease.tokens[{fence!r}].number, len(inside))
        inside.pop()
list(concurrent.futures.ThreadPoolExecutor().map(work, range(2)))
def alone(_):
    with locks.lock({fence!r}, wait=20):
        inside.append(1)
        time.sleep(0.05)
        print(len(inside))
        inside.pop()
list(concurrent.futures.ThreadPoolExecutor().map(alone, range(2)))
"""
    result = subprocess.run(
        [program(), "run", fence, "--", sys.executable, "-c", job], capture_output=True, text=True
    )
    assert (result.returncode, result.stdout.split()) == (0, ["1"] * 6), result.stderr
    assert sql("select count(*) from fencegate.fences where held and starts_with(name, %s)", fence) == 0


@pytest.mark.parametrize(("flag", "bills"), [("--ttl=1m", 0), ("--once=1h", 1), ("--once-for=2026-12-26", 1)])
def test_once_under_run_bills_at_most_once(fence: str, flag: str, bills: int) -> None:
    from servers import fencegate as program

    job = f"import fencegate; fencegate.Client({URL!r}).once({fence!r}, 3600, lambda: print('billed'))"
    command = [program(), "run", fence, flag, "--", sys.executable, "-c", job]
    runs = [subprocess.run(command, capture_output=True, text=True) for _ in range(2)]
    assert sum(run.stdout.count("billed") for run in runs) == bills
    assert all(run.returncode == 0 if bills else "--once with" in run.stderr for run in runs), runs


def test_lease_of_run_in_another_database_is_not_adopted(fence: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FENCEGATE_LEASES", f"{fence}/7-{'0' * 32}/odd")
    with Client(URL).lock(fence) as lease:
        assert lease.token.number == 1


@pytest.mark.parametrize("key", ["GATEWAY_API_KEY", "key for leases"])
def test_client_without_a_database_shares_the_lease_of_run(
    gateways: Variables, key: str, fence: str, sql: Sql, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {"gateway": gateways["secure"], "api_key": gateways[key], "ssl": gateways["GATEWAY_CA"]}
    monkeypatch.setenv("FENCEGATE_LEASES", f"{fence}/7-{'0' * 32}")  # As from another database.
    outer = Client(**settings).lock(fence).acquire()
    monkeypatch.setenv("FENCEGATE_LEASES", f"{fence}/{outer.token}/once/60000")
    locks = Client(**settings)
    with pytest.raises(fencegate.Error, match="--once with"):
        locks.lock(fence, once=61).acquire()
    assert locks.once(fence, 60, lambda lease: lease.token).value == outer.token
    with pytest.raises(fencegate.Error, match="--once-for"):
        locks.once_for(fence, 1, pytest.fail)
    with locks.lock(fence, wait=0) as lease:
        lease.check()
        assert outer.release()
        with pytest.raises(LeaseLost):
            lease.check()


@pytest.mark.parametrize("has_database", [True, False])
def test_check_in_a_forked_process_notices_a_takeover(
    gateways: Variables, has_database: bool, fence: str, sql: Sql
) -> None:
    program = f"""
import os, fencegate
locks = fencegate.Client({URL!r}) if {has_database} else fencegate.Client(gateway={gateways["etcd"]!r})
lease = locks.lock({fence!r}).acquire()
if os.fork():
    os.wait()
else:
    lease.check()
    input("held\\n")
    try:
        lease.check()
    except fencegate.LeaseLost:
        print("lost")
"""
    with python(program) as process:
        assert process.stdout.readline() == "held\n"
        sql("select fencegate.force_release(%s)", fence)
        assert process.communicate("\n")[0] == "lost\n"


@pytest.mark.parametrize("database", [URL, None], ids=["database", "no database"])
def test_block_that_leaves_a_write_open_fails(
    gateways: Variables, database: str | None, fence: str, sql: Sql
) -> None:
    locks = Client(database, gateway=gateways["etcd"])
    with closing(psycopg.connect(URL)) as connection:
        with pytest.raises(fencegate.OpenTransaction) as failure, locks.lock(fence) as lease:
            lease.enter(connection)
            connection.execute("update invoice set paid = true where id = 1")
        assert not isinstance(failure.value, fencegate.OutcomeUnknown)
        if database:  # As with a lease from Postgres, the transaction stays open.
            connection.commit()
    assert locks.lock(fence).acquire().release()
    assert sql(PAID) == ([1] if database else None)


@pytest.mark.parametrize("database", [URL, None], ids=["database", "no database"])
@pytest.mark.parametrize("ending", ["commit and chain", "rollback to first", "select 1 / 0"])
def test_block_without_an_open_write_succeeds(
    gateways: Variables, database: str | None, ending: str, fence: str, sql: Sql
) -> None:
    locks = Client(database, gateway=gateways["etcd"])
    with closing(psycopg.connect(URL)) as connection, locks.lock(fence) as lease:
        connection.execute("savepoint first")
        lease.enter(connection)
        connection.execute("update invoice set paid = true where id = 1")
        with suppress(psycopg.DataError):
            connection.execute(ending)
    assert sql(PAID) == ([1] if ending == "commit and chain" else None)


def test_stop_ends_the_wait_of_a_candidate(gateways: Variables, fence: str) -> None:
    stop = threading.Event()
    with Network(gateways["etcd"]) as network, ThreadPoolExecutor() as threads:
        with Client(gateway=gateways["etcd"]).lock(fence):
            candidate = threads.submit(
                Client(gateway=network.url).lead, fence, pytest.fail, stop=stop, ttl=600
            )
            eventually(lambda: network.accepted)
            stop.set()
            assert candidate.result(30) is None  # The gateway would respond only after 50 seconds.
        assert Client(gateway=gateways["etcd"]).lock(fence, wait=60).acquire().release()


def test_redirect_is_not_followed(fence: str) -> None:
    paths = []

    class Redirect(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            paths.append(self.path)
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(307)
            self.send_header("Location", f"{url}/moved{self.path}")
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Redirect) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with pytest.raises(fencegate.GatewayError, match="307: check its URL"):
            Client(gateway=url).lock(fence).acquire(guard=False)
        server.shutdown()
    assert paths == [f"/v1/fences/{fence}/lease"]


def test_job_whose_gateway_is_gone_until_the_expiry(gateways: Variables, fence: str, sql: Sql) -> None:
    with Network(gateways["etcd"]) as network:
        locks = Client(gateway=network.url)

        def outlast_lease(lease: fencegate.Lease) -> None:
            network.go_down()
            eventually(lambda: lease.lost)

        with pytest.raises(LeaseLost):
            locks.once_for(f"{fence}-stopped", 0, outlast_lease, ttl=3)

        def is_cut_off_after_success() -> bool:
            if is_done := sql("select fencegate.done_for(%s) is not null", fence):
                network.go_down()
            return bool(is_done)

        network.come_back()
        network.loses_answer = is_cut_off_after_success
        with pytest.raises(fencegate.OutcomeUnknown, match="no verdict"):
            locks.once_for(fence, 0, list, ttl=3)
