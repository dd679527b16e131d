"""Rows through real gateways. Each result is compared with what the table holds."""

import asyncio
import http.client
import http.server
import json
import re
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import psycopg
import pytest
from conftest import URL, eventually
from support import ROOT, Network, Sql, new_database

import fencegate
from fencegate import Client, Error, GatewayError, Lease, LeaseLost, OutcomeUnknown, PendingCall
from fencegate._service import rows

Variables = dict[str, str]
COUNT = "select count(*) from invoice"
REVOKE = "select fencegate.force_release('billing')"


@pytest.fixture(scope="module")
def servers() -> Iterator[Variables]:
    from servers import Servers

    with Servers() as started:
        store = new_database()
        flags = [*started.tables(store), "--migrate"]
        variables = {"store": store} | started.credentials()
        for name in ("plain", "secure"):
            variables |= started.gateway(name, store, "postgres", name == "secure", *flags)
        yield variables


@pytest.fixture(autouse=True)
def sql(servers: Variables) -> Iterator[Sql]:
    with psycopg.connect(servers["store"], autocommit=True) as connection:
        connection.execute(f"truncate invoice, entry, progress restart identity; {REVOKE}")
        yield lambda text: connection.execute(text).fetchone()[0]


@pytest.fixture
def locks(servers: Variables) -> Client:
    return Client(gateway=servers["plain"])


@pytest.fixture
def lease(locks: Client) -> Iterator[Lease]:
    lease = locks.lock("billing").acquire()
    yield lease
    lease.release()


Response = tuple[int, bytes]
# Gets a function that passes the request on. Without a response, the connection is closed.
Fault = Callable[[Callable[[], Response]], Response | None]


class Proxy(http.server.ThreadingHTTPServer):
    """Applies one fault to each request for a table, until none is left."""

    def __init__(self, gateway: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.gateway = gateway.removeprefix("http://")
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.faults: list[Fault] = []
        self.credentials: list[str] = []


class Handler(http.server.BaseHTTPRequestHandler):
    server: Proxy

    def respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        headers = {
            name: value for name, value in self.headers.items() if name not in ("Host", "Authorization")
        }

        def forward() -> Response:
            with closing(http.client.HTTPConnection(self.server.gateway)) as connection:
                connection.request(self.command, self.path, body, headers)
                response = connection.getresponse()
                return response.status, response.read()

        fault = None
        if "/tables/" in self.path:
            self.server.credentials.append(self.headers["Authorization"])
            fault = self.server.faults.pop(0) if self.server.faults else None
        if response := fault(forward) if fault else forward():
            self.send_response_only(response[0])
            self.end_headers()
            self.wfile.write(response[1])

    do_GET = do_POST = do_PUT = do_DELETE = respond


@pytest.fixture
def proxy(servers: Variables) -> Iterator[Proxy]:
    with Proxy(servers["plain"]) as proxy:
        threading.Thread(target=proxy.serve_forever, args=[0.01], daemon=True).start()
        yield proxy
        proxy.shutdown()


def problem(status: int, name: str, **members: object) -> Response:
    return status, json.dumps({"type": f"urn:fencegate:problem:{name}", **members}).encode()


@pytest.mark.parametrize("example", range(3))
def test_manual(servers: Variables, sql: Sql, example: int) -> None:
    sql("insert into invoice (id) values (7) returning id")
    names: dict[str, Any] = {"fencegate": fencegate, "url": servers["plain"]}
    page = (ROOT / "docs/clients/rows.md").read_text()
    exec(re.findall(r"```python\n(.*?)```", page, re.S)[example], names)
    if "bill" in names:
        asyncio.run(names["bill"]())
    assert sql("select paid from invoice")


def test_writes_of_one_row(lease: Lease, sql: Sql) -> None:
    invoices = lease.table("invoice")
    first = invoices.insert({"amount": 5})
    assert (first.key, first.version) == ("1", invoices.get_versioned(1)[1])
    paid = invoices.patch(first.key, {"paid": True}, if_match=first.version, returning=True)
    assert (paid.key, paid.row["paid"], paid.version) == ("1", True, invoices.get_versioned(1)[1])
    for outdated in (
        lambda: invoices.patch(1, {"paid": False}, if_match=first.version),
        lambda: invoices.put(1, {}, if_absent=True),
        lambda: invoices.delete(1, if_match=first.version),
    ):
        with pytest.raises(GatewayError, match="412 version-mismatch"):
            outdated()
    with pytest.raises(GatewayError) as invalid:
        invoices.patch(1, {"paid": "soon"})
    assert (invalid.value.problem, invalid.value.details["column"]) == ("row-invalid", "paid")
    assert sql("select paid from invoice")
    invoices.put(1, {"amount": "6.50"})
    assert not sql("select paid from invoice")
    assert str(lease.call("pay", {"id": 1})) == "6.50"
    invoices.delete(1)
    assert (invoices.get(1), sql(COUNT)) == (None, 0)
    with pytest.raises(GatewayError, match="table-not-found"):
        lease.table("invoices").get(1)


def test_values_keep_their_digits(lease: Lease, sql: Sql) -> None:
    invoices, key, amount = lease.table("invoice"), 2**63 - 1, "12345678901234567890123456789012.10"
    details = {"rate": Decimal("1.10"), "text": 'ü "1.10" \\', "list": [10**30, None, True]}
    due = datetime(2026, 1, 2, tzinfo=UTC)
    invoices.put(key, {"amount": Decimal(amount), "details": details, "scan": b"\0\xff", "due": due})
    assert sql("select id || ' ' || amount || ' ' || scan::text from invoice") == f"{key} {amount} \\x00ff"
    assert sql("select due from invoice") == due
    row, version = invoices.get_versioned(key)
    assert (row["id"], str(row["amount"]), row["details"]) == (key, amount, details)
    assert invoices.put(key, row).version == version
    for value, stored in ((float("nan"), "NaN"), (10**5000, 10**5000), (0.1, Decimal("0.1"))):
        assert invoices.patch(key, {"amount": value}, returning=True).row["amount"] == stored


def test_text_is_written_back_without_escapes(lease: Lease, sql: Sql) -> None:
    invoices, details = lease.table("invoice"), {"я": "я🦀" * 150_000}
    version = invoices.put(1, {"details": details}).version
    assert sql("select details from invoice") == details
    assert invoices.put(1, invoices.get(1)).version == version
    with pytest.raises(GatewayError, match="row-invalid"):
        invoices.patch(1, {"reference": "\ud800"})


def test_keys_and_filters_stay_text(lease: Lease) -> None:
    entries, names = lease.table("entry"), ["a/b", "a+b c", "?x=1&y#", "%2F", 'ü>,"']
    for name in names:
        assert entries.insert({"name": name, "order": 1}, returning=True).key == ("billing", name)
        assert list(entries.list(name=f"eq.{name}")) == [entries.get(("billing", name))]
    assert sorted(row["name"] for row in entries.list({"order": "eq.1"}, page_size=1)) == sorted(names)
    for key in ("..", "", (), None):
        with pytest.raises((TypeError, ValueError)):
            entries.delete(key)
    for dropped in (None, [], False):
        with pytest.raises(TypeError, match="must be a string"):
            next(entries.list(name=dropped))


def test_longest_link_is_followed(lease: Lease) -> None:
    invoices = lease.table("invoice")
    invoices.insert_many([{"reference": "a"}, {"reference": "b"}])
    for condition in ("neq." + "x" * (60 * 1024 - 100), f"in.(a,b{(',' + 'x' * 36) * 998})"):
        assert [row["id"] for row in invoices.list(reference=condition, page_size=1)] == [1, 2]


def test_many_rows(lease: Lease, sql: Sql) -> None:
    invoices = lease.table("invoice")
    assert invoices.insert_many([]).inserted == 0
    assert invoices.insert_many({"details": "x" * 15_000} for _ in range(150)).inserted == 150
    assert [row["id"] for row in invoices.list()] == list(range(1, 151))
    assert list(invoices.list(id=["gt.1", "lt.3"], select="id")) == [{"id": 2}]
    written = invoices.upsert_many([{"id": 1, "paid": True}, {"id": 200}])
    assert (written.inserted, written.updated) == (1, 1)
    assert invoices.upsert_many([{"id": 1, "amount": 3}], returning=True).rows[0]["paid"]
    with pytest.raises(GatewayError, match="row-refused"):
        invoices.insert_many([{"id": 201}, {"id": 1}])
    assert sql(COUNT) == 151


def test_upsert_by_a_unique_column_and_ordered_pages(lease: Lease) -> None:
    invoices = lease.table("invoice")
    invoices.insert_many([{"reference": "a/+", "amount": 1}, {"reference": "b&", "amount": 2}])
    assert invoices.upsert_many([{"reference": "b&", "amount": 3}], on_conflict="reference").updated == 1
    rows = [{"reference": "a/+", "amount": 9}, {"reference": "c", "amount": 3}]
    assert invoices.upsert_many(rows, on_conflict="reference", ignore_duplicates=True).inserted == 1
    listed = invoices.list(order="amount.desc,reference", page_size=1)
    assert [row["reference"] for row in listed] == ["b&", "c", "a/+"]


@pytest.mark.parametrize("gateway", ["plain", "secure"])
def test_oversized_body_is_rejected_without_doubt(servers: Variables, gateway: str) -> None:
    key = servers["GATEWAY_API_KEY"] if gateway == "secure" else None
    with Client(gateway=servers[gateway], api_key=key, ssl=servers["GATEWAY_CA"]).lock("billing") as lease:
        with pytest.raises(GatewayError, match="body-too-large"):
            lease.table("invoice").insert_many([{"details": "x" * 100_000}] * 300)


def test_transaction_under_two_fences(locks: Client, fence: str, sql: Sql) -> None:
    with locks.lock("billing", fence) as lease:
        with pytest.raises(ValueError, match="must name one of the locks"):
            lease.table("invoice")
        with pytest.raises(ZeroDivisionError), lease.transaction() as transaction:
            transaction.insert("invoice", {}, fence="billing")
            raise ZeroDivisionError
        with pytest.raises(GatewayError, match="row-not-found") as caught, lease.transaction() as transaction:
            transaction.insert("invoice", {}, fence="billing")
            transaction.patch("invoice", 99, {"paid": True}, fence="billing")
        report = traceback.TracebackException.from_exception(caught.value, capture_locals=True)
        assert lease.tokens[fence] not in "".join(report.format())
        assert sql(COUNT) == 0
        with lease.transaction() as transaction:
            transaction.put("invoice", 7, {}, if_absent=True, fence="billing")
            transaction.put("entry", (fence, ".."), {}, fence=fence)
            transaction.delete("invoice", 8, fence="billing")
        assert [written.key for written in transaction.results] == ["7", (fence, ".."), "8"]
        assert sql("select count(*) from invoice, entry") == 1
        with pytest.raises(RuntimeError, match="would never be sent"):
            transaction.insert("invoice", {}, fence="billing")


def test_job_is_done_only_if_its_transaction_commits(locks: Client, fence: str, sql: Sql) -> None:
    def job(lease: Lease, step: object) -> None:
        with suppress(GatewayError), lease.transaction() as transaction:
            transaction.insert("progress", {"step": step})
            transaction.complete()

    with pytest.raises(Error, match="did not commit"):
        locks.once_for(fence, "2026-01-02", lambda lease: job(lease, "invalid"))
    assert locks.once_for(fence, "2026-01-02", lambda lease: job(lease, 1)).ran
    assert locks.once_for(fence, "2026-01-02", lambda lease: job(lease, 2)).reason == "done"
    assert sql("select array_agg(step) from progress") == [1]


def test_second_complete_writes_nothing(locks: Client, fence: str, sql: Sql) -> None:
    def job(lease: Lease) -> None:
        for step in (1, 2):
            with lease.transaction() as transaction:
                transaction.insert("progress", {"step": step})
                transaction.complete()

    with pytest.raises(fencegate.AlreadyCompleted):
        locks.once_for(fence, "2026-01-02", job, exactly_once=True)
    assert sql("select array_agg(step) from progress") == [1]


def pay_and_complete(transaction: fencegate.RowTransaction, invoice: object = 7) -> PendingCall:
    transaction.insert("invoice", {"id": 7, "amount": Decimal("19.90")}, fence="billing")
    paid = transaction.call("pay", {"id": invoice}, fence="billing")
    transaction.complete()
    return paid


@pytest.mark.parametrize("owner", ["job", "tenant"])
def test_job_completes_with_the_writes_of_another_lock(
    locks: Client, fence: str, sql: Sql, owner: str
) -> None:
    def work(job: Lease, invoice: object) -> object:
        with locks.lock("billing") as tenant, suppress(GatewayError):
            with (job if owner == "job" else tenant).transaction() as transaction:
                paid = pay_and_complete(transaction, invoice)
                with pytest.raises(RuntimeError, match="has no result"):
                    _ = paid.result
            return str(paid.result), [written.key for written in transaction.results]

    with pytest.raises(Error, match="did not commit"):
        locks.once_for(fence, "2026-01", lambda job: work(job, "invalid"))
    assert sql(COUNT) == 0
    assert locks.once_for(fence, "2026-01", lambda job: work(job, 7), exactly_once=True).value == (
        "19.90",
        ["7"],
    )
    assert sql("select array_agg(paid) from invoice") == [True]


def test_async_job_completes_with_the_writes_of_another_lock(locks: Client, fence: str, sql: Sql) -> None:
    async def work() -> object:
        async with locks.lock("billing") as tenant, tenant.transaction() as transaction:
            paid = pay_and_complete(transaction)
        return paid.result

    assert asyncio.run(locks.once_for(fence, "2026-01", work, exactly_once=True)).value == Decimal("19.90")
    assert sql("select array_agg(paid) from invoice") == [True]


@pytest.mark.parametrize("stale", ["job", "tenant"])
@pytest.mark.parametrize("owner", ["job", "tenant"])
def test_stale_token_ends_only_its_own_lease(
    locks: Client, fence: str, sql: Sql, owner: str, stale: str
) -> None:
    lost: list[str] = []

    def work(job: Lease) -> None:
        with locks.lock("billing") as tenant:
            leases = {"job": job, "tenant": tenant}
            sql(f"select fencegate.force_release('{leases[stale].name}')")
            try:
                with leases[owner].transaction() as transaction:
                    pay_and_complete(transaction)
            finally:
                lost.extend(name for name, lease in leases.items() if lease.lost)

    with pytest.raises(LeaseLost):
        locks.once_for(fence, "2026-01", work)
    assert (lost, sql(COUNT)) == ([stale], 0)
    assert locks.once_for(fence, "2026-01", lambda: None).ran


@pytest.mark.parametrize("owner", ["job", "tenant"])
def test_inner_lock_that_is_lost_after_complete_does_not_fail_the_job(
    locks: Client, fence: str, sql: Sql, owner: str
) -> None:
    def work(job: Lease) -> None:
        with locks.lock("billing") as tenant:
            with (job if owner == "job" else tenant).transaction() as transaction:
                pay_and_complete(transaction)
            sql(REVOKE)

    assert locks.once_for(fence, "2026-01", work, exactly_once=True).ran
    assert sql(COUNT) == 1


def test_lock_around_a_completed_job_reports_its_loss(locks: Client, fence: str, sql: Sql) -> None:
    def work() -> None:
        with tenant.transaction() as transaction:
            pay_and_complete(transaction)

    with pytest.raises(LeaseLost), locks.lock("billing") as tenant:
        assert locks.once_for(fence, "2026-01", work).ran
        sql(REVOKE)


def test_transaction_does_not_need_an_unused_lock(locks: Client, fence: str, sql: Sql) -> None:
    with pytest.raises(LeaseLost), locks.lock("billing"), locks.lock(fence) as inner:
        sql(REVOKE)
        with inner.transaction() as transaction:
            transaction.insert("progress", {"step": 1})
    assert sql("select array_agg(fence) from progress") == [fence]


def test_transaction_uses_no_lock_of_another_client(servers: Variables, locks: Client, fence: str) -> None:
    with (
        Client(gateway=servers["plain"]).lock("billing"),
        locks.lock(fence) as inner,
        pytest.raises(ValueError, match="must name one of the locks"),
        inner.transaction() as transaction,
    ):
        transaction.insert("invoice", {}, fence="billing")


@pytest.mark.parametrize(("owner", "completed"), [("outer", "outer"), ("tenant", "inner")])
def test_complete_prefers_its_own_job_to_the_innermost(
    locks: Client, fence: str, owner: str, completed: str
) -> None:
    def run(name: str, work: Callable[..., object]) -> bool:
        return locks.once_for(f"{fence}:{name}", "2026-01", work).ran

    def work(outer: Lease) -> None:
        with locks.lock("billing") as tenant, (outer if owner == "outer" else tenant).transaction() as last:
            last.complete()
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        run("outer", lambda outer: run("inner", lambda: work(outer)))
    assert [name for name in ("outer", "inner") if not run(name, lambda: None)] == [completed]


def test_stale_holder_reads_and_writes_nothing(lease: Lease, sql: Sql) -> None:
    invoices = lease.table("invoice")
    invoices.insert({})
    sql(REVOKE)
    for request in (
        lambda: invoices.insert({}),
        lambda: invoices.put(1, {"paid": True}),
        lambda: invoices.patch(1, {"paid": True}),
        lambda: invoices.delete(1),
        lambda: invoices.upsert_many([{"id": 2}]),
        lambda: lease.call("pay", {"id": 1}),
        lambda: invoices.get(1),
        lambda: next(invoices.list()),
    ):
        with pytest.raises(LeaseLost):
            request()
        assert lease.lost
    with pytest.raises(LeaseLost), lease.transaction() as transaction:
        transaction.delete("invoice", 1)
    assert sql("select array_agg(paid) from invoice") == [False]


def test_lost_response_is_retried_at_the_next_gateway(servers: Variables, sql: Sql) -> None:
    network = Network(servers["plain"])
    with Client(gateway=[network.url, servers["plain"]]).lock("billing", ttl=600) as lease:
        network.loses_answer_to = b"/tables/"
        assert lease.table("invoice").insert({}).key == "1"
        assert (network.loses_answer_to, network.accepted, sql(COUNT)) == (None, 1, 1)


@pytest.mark.parametrize("has_committed", [True, False])
def test_retry_after_a_takeover_tells_the_outcome(proxy: Proxy, sql: Sql, has_committed: bool) -> None:
    def take_over(forward: Callable[[], Response]) -> None:
        if has_committed:
            forward()
        sql(REVOKE)

    proxy.faults, written = [take_over], None
    with pytest.raises(LeaseLost), Client(gateway=proxy.url).lock("billing") as lease:
        written = lease.table("invoice").insert({})
    assert bool(written) == has_committed == sql(COUNT)


@pytest.mark.parametrize(
    ("response", "may_still_commit"),
    [
        (None, True),
        ((504, b"timeout"), True),
        ((502, b'{"type": "about:blank"}'), True),
        ((201, b'{"key'), True),
        (problem(503, "outcome-unknown"), True),
        (problem(503, "outcome-unknown", may_still_commit=False), False),
    ],
)
def test_error_of_a_retry_does_not_deny_the_write(
    proxy: Proxy, sql: Sql, response: Response | None, may_still_commit: bool
) -> None:
    proxy.faults = [lambda forward: forward() and response, lambda _: problem(401, "unauthenticated")]
    with pytest.raises(OutcomeUnknown) as caught, Client(gateway=proxy.url).lock("billing") as lease:
        lease.table("invoice").insert({})
    assert (caught.value.may_still_commit, sql(COUNT)) == (may_still_commit, 1)


def test_write_without_a_connection_is_not_in_doubt(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rows, "RETRY_TIMEOUT", 0.2)
    with Client(gateway=proxy.url).lock("billing") as lease:
        proxy.shutdown()
        proxy.server_close()
        with pytest.raises(Error, match="does not answer") as caught:
            lease.table("invoice").insert({})
    assert not isinstance(caught.value, OutcomeUnknown)


def test_write_in_doubt_keeps_its_credential(proxy: Proxy, sql: Sql) -> None:
    keys = map(str, range(1000))
    proxy.faults = [
        lambda _: problem(503, "draining", retryable=True),
        lambda _: problem(409, "token-not-renewed"),
        lambda forward: forward() and None,
    ]
    with Client(gateway=proxy.url, api_key=lambda: next(keys)).lock("billing") as lease:
        lease.table("invoice").insert({})
    first, second, in_doubt, last = proxy.credentials
    assert first != second != in_doubt == last
    assert sql(COUNT) == 1


def test_key_file_is_read_again(servers: Variables, tmp_path: Path) -> None:
    file = tmp_path / "key"
    options: Any = {"gateway": servers["secure"], "ssl": servers["GATEWAY_CA"], "api_key_file": file}
    with pytest.raises(FileNotFoundError):
        Client(**options)
    file.write_text("expired")
    locks = Client(**options)
    with pytest.raises(GatewayError, match="401"):
        locks.lock("billing").acquire()
    file.write_text("")
    with pytest.raises(Error, match="could not get a credential from the file"):
        locks.lock("billing", wait=0).acquire()
    file.write_text(servers["GATEWAY_API_KEY"] + "\n")
    assert locks.lock("billing").acquire().release()


def test_asyncio(locks: Client, sql: Sql) -> None:
    async def main() -> None:
        async with locks.lock("billing") as lease:
            invoices = lease.async_table("invoice")
            await asyncio.gather(*(invoices.insert({"amount": 1}) for _ in range(40)))
            assert await lease.async_call("pay", {"id": 1}) == 1
            async with lease.transaction() as transaction:
                async for invoice in invoices.list(paid="eq.false", page_size=15):
                    transaction.patch("invoice", invoice["id"], {"paid": True})
        with pytest.raises(LeaseLost, match="was released"):
            await invoices.delete(1)

    asyncio.run(main())
    assert sql(f"{COUNT} where paid") == 40


def test_cancelled_write_is_not_retried(proxy: Proxy, sql: Sql) -> None:
    cancelled = threading.Event()
    proxy.faults = [lambda _: cancelled.wait() and None]
    locks = Client(gateway=proxy.url)

    async def main() -> None:
        async with locks.lock("billing") as lease:
            write = asyncio.ensure_future(lease.async_table("invoice").insert({}))
            await asyncio.to_thread(eventually, lambda: not proxy.faults)
            write.cancel()
            await asyncio.wait([write])
            cancelled.set()
            eventually(lambda: locks._service.has_failed_since(0) or sql(COUNT))

    asyncio.run(main())
    assert sql(COUNT) == 0


def test_loss_that_cancels_a_write_does_not_deny_it(proxy: Proxy, sql: Sql) -> None:
    ended = threading.Event()

    def commit_and_hang(forward: Callable[[], Response]) -> None:
        forward()
        sql(REVOKE)
        ended.wait(60)

    async def main() -> None:
        async with Client(gateway=proxy.url).lock("billing", ttl=6) as lease:
            await lease.async_table("invoice").insert({})

    proxy.faults = [commit_and_hang]
    with pytest.raises(LeaseLost, match="may have succeeded"):
        asyncio.run(main())
    ended.set()
    assert sql(COUNT) == 1


def test_lease_from_postgres_names_the_remedy(fence: str) -> None:
    with Client(URL).lock(fence) as lease, pytest.raises(TypeError, match=r"Client\(gateway=URL\)"):
        lease.table("invoice").get(1)


def test_client_reads_without_a_lease(locks: Client, sql: Sql) -> None:
    sql("insert into invoice (amount) values (5) returning id")
    invoices = locks.table("invoice", fence="billing")
    assert [row["amount"] for row in invoices.list()] == [5]
    assert asyncio.run(locks.async_table("invoice", fence="billing").get(2)) is None
    with pytest.raises(TypeError, match="needs a lease"):
        invoices.delete(1)
    with pytest.raises(TypeError, match="needs a gateway"):
        Client(URL).table("invoice", fence="billing")
    assert sql(COUNT) == 1


def test_write_leaves_a_frozen_gateway_when_the_renewals_do(servers: Variables, sql: Sql) -> None:
    with Network(servers["plain"]) as network:
        with Client(gateway=[network.url, servers["plain"]]).lock("billing", ttl=6) as lease:
            network.is_flowing.clear()
            began = time.monotonic()
            lease.table("invoice").insert({})
            assert time.monotonic() - began < rows.ATTEMPT_TIMEOUT / 2
        network.is_flowing.set()
    assert sql(COUNT) == 1
