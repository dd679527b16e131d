"""What the shipped proxies repeat and reject, and whether the shipped memory limit holds with TLS."""

import itertools
import json
import math
import re
import ssl
from collections import Counter
from http.client import HTTPResponse, HTTPSConnection
from urllib.parse import urlsplit

from testbed.checks import TIMEOUT, memory_kib, query, wait_until
from testbed.production import Production, memory_limit_mib
from testbed.servers import ROOT, Servers, program

FENCE = "/v1/fences/a"
WAIT = '{"wait": "5m"}'
UNAVAILABLE = 'http_requests_total.route="/v1/.*status="503".'


class Setup(Production):
    """Postgres grants the leases, the key may force releases, and the certificate has two intermediates."""

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        self.nginx = self.start("postgres", has_test_tables=False)["GATEWAY_URL"]
        self.haproxy = self.start_haproxy(*self.gateway_ports)
        self.gateways = {f"gateway-{port}": f"https://127.0.0.1:{port}" for port in self.gateway_ports}
        self.tls = ssl.create_default_context(cafile=self.variables["GATEWAY_CA"])
        self.headers = {"Authorization": f"Bearer {self.variables['GATEWAY_API_KEY']}"}
        lease = self.request(self.nginx, "POST", f"{FENCE}/lease", '{"ttl": "1h"}')
        assert lease.status == 201, lease.read()
        self.headers["Fencing-Token"] = lease.headers["Fencing-Token"]

    def start_lock_service(self, service: str) -> None:
        self.variables["LOCKS_URL"] = service

    def configure_gateways(self) -> None:
        super().configure_gateways()
        clients = self.folder / "clients.toml"
        clients.write_text(clients.read_text().replace('"read"', '"read", "admin"'))
        chain = ""
        for issuer, name in (("ca", "policy"), ("policy", "issuing"), ("issuing", "tls")):
            arguments = (
                f"req -x509 -config tls.cnf -extensions {'gateway' if name == 'tls' else 'ca'} -nodes"
                f" -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN={name}"
                f" -CA {issuer}.pem -CAkey {issuer}.key -keyout {name}.key -out {name}.pem"
            )
            self.servers.run([program("openssl"), *arguments.split()])
            chain = (self.folder / f"{name}.pem").read_text() + chain
        (self.folder / "tls.pem").write_text(chain)

    def send(self, url: str, method: str, path: str, body: str | None = None) -> HTTPSConnection:
        connection = HTTPSConnection(urlsplit(url).netloc, context=self.tls, timeout=TIMEOUT)
        connection.request(method, path, body, self.headers)
        return connection

    def request(self, url: str, method: str, path: str, body: str | None = None) -> HTTPResponse:
        return self.send(url, method, path, body).getresponse()

    def metric(self, pattern: str) -> Counter[str]:
        """Returns each gateway's sum of the matching samples."""
        sums: Counter[str] = Counter()
        for name, url in self.gateways.items():
            text = self.request(url, "GET", "/metrics").read().decode()
            sums[name] = sum(map(int, re.findall(rf"(?m)^fencegate_{pattern} (\d+)$", text)))
        return sums

    def await_waiters(self, count: int) -> None:
        wait_until(f"{count} requests wait", lambda: self.metric("lease_requests_waiting").total() == count)


def memory_limit_holds_with_all_connections(setup: Setup) -> None:
    """A connection is largest if it has carried a long request, and then waits for a lease."""
    name, url = next(iter(setup.gateways.items()))
    connections: list[HTTPSConnection] = []
    sizes = []
    # The first requests also fill caches. The allocator's spare memory varies by megabytes, so many follow.
    few, many = 20, 420
    for count in (few, many):
        while len(connections) < count:
            connections.append(setup.send(url, "PUT", f"{FENCE}/records/k", "x" * 300_000))
            response = connections[-1].getresponse()
            assert response.read() and response.status < 300
            connections[-1].request("POST", f"{FENCE}/lease", WAIT, setup.headers)
        setup.await_waiters(count)
        sizes.append(memory_kib(setup.servers.processes[name].pid, "RssAnon"))
    each = (sizes[1] - sizes[0]) // (many - few)
    print(f"a connection needs {each} KiB")
    assert each <= stated("gateway", r"each client connection \| (\d+) KiB")


def stated(page: str, pattern: str) -> int:
    """Returns the number that a page of the manual has at the pattern's group."""
    [file] = ROOT.glob(f"docs/*/{page}.md")
    [number] = re.findall(pattern, " ".join(file.read_text().split()))
    return int(number)


def memory_in_the_manual_adds_up() -> None:
    connections, waiters, bodies_mib = (
        stated("configuration", rf"`{setting}` \| \w+ \| `(\d+){unit}`")
        for setting, unit in (("max_connections", ""), ("max_waiting", ""), ("max_bodies", "MiB"))
    )
    connection_kib = stated("gateway", r"each client connection \| (\d+) KiB")
    assert connection_kib == stated("configuration", r"Each needs up to (\d+) KiB")
    waiter_kib = stated("gateway", r"shares its connection with other requests \| (\d+) KiB")
    process_mib = stated("gateway", r"the process \| (\d+) MiB")
    assert "five times `--max-bodies`" in (ROOT / "docs/operations/gateway.md").read_text()

    def total_mib(sharing_waiters: int) -> int:
        clients_kib = connections * connection_kib + sharing_waiters * waiter_kib
        return process_mib + math.ceil(clients_kib / 1024) + 5 * bodies_mib

    assert total_mib(waiters) == stated("gateway", r"add up to (\d+) MiB")
    assert memory_limit_mib() == stated("gateway", r"allow a gateway (\d+) MiB")
    # Waiters may fill nine tenths of the connections. Only the other waiters have to share one.
    assert total_mib(waiters - connections * 9 // 10) <= memory_limit_mib()


def nginx_limits_bodies_but_not_streams(setup: Setup) -> None:
    response = setup.request(setup.nginx, "POST", f"{FENCE}/tables/payment", " " * 40_000_000)
    assert response.status == 413, response.status
    assert json.load(response)["type"] == "urn:fencegate:problem:body-too-large"
    lines = (json.dumps({"key": str(number), "value": "x" * 15_000}) for number in range(300))
    response = setup.request(setup.nginx, "POST", f"{FENCE}/records", "\n".join(lines))
    assert response.status == 200, response.read()


def renewal_passes_many_waiters(setup: Setup) -> None:
    for proxy in (setup.nginx, setup.haproxy):
        setup.await_waiters(0)
        waiters = [setup.send(proxy, "POST", f"{FENCE}/lease", WAIT) for _ in range(300)]
        setup.await_waiters(len(waiters))
        assert setup.request(proxy, "PUT", f"{FENCE}/lease").status == 200
        for waiter in waiters:
            waiter.close()


def acquisition_without_a_response_is_not_repeated(setup: Setup) -> None:
    for proxy in (setup.haproxy, setup.nginx):
        setup.await_waiters(0)
        waiter = setup.send(proxy, "POST", f"{FENCE}/lease", WAIT)
        setup.await_waiters(1)
        [name] = setup.metric("lease_requests_waiting").elements()
        setup.servers.processes[name].kill()
        setup.servers.processes[name].wait()
        assert waiter.getresponse().status == 502
        setup.servers.starters[name]()


def only_safe_requests_are_repeated_after_a_503(setup: Setup) -> None:
    admin = setup.variables["DATABASE_URL"]
    query(admin, "alter schema fencegate rename to hidden")
    for proxy in (setup.nginx, setup.haproxy):
        for method, path, is_repeated in (
            ("POST", "lease", True),
            ("PUT", "lease", True),
            ("DELETE", "lease?force=true", False),
            ("DELETE", "lease?exit_code=0", False),
            ("PUT", "records/lease", False),
            ("PUT", "records/v1/fences/a/lease", False),
            ("DELETE", "records/k", False),
        ):
            before = setup.metric(UNAVAILABLE).total()
            response = setup.request(proxy, method, f"{FENCE}/{path}")
            assert (response.status, json.load(response)["status"]) == (503, 503), (method, path)
            count = setup.metric(UNAVAILABLE).total() - before
            assert (count > 1) == is_repeated, f"{proxy} sent {method} {path} {count} times"
    query(admin, "alter schema hidden rename to fencegate")


def lease_request_with_a_late_body_is_repeated_after_a_503(setup: Setup) -> None:
    admin = setup.variables["DATABASE_URL"]
    query(admin, "alter schema fencegate rename to hidden")
    for proxy, method in itertools.product((setup.nginx, setup.haproxy), ("POST", "PUT")):
        before = setup.metric(UNAVAILABLE).total()
        connection = HTTPSConnection(urlsplit(proxy).netloc, context=setup.tls, timeout=TIMEOUT)
        headers = setup.headers | {"Content-Length": "2", "Expect": "100-continue"}
        connection.request(method, f"{FENCE}/lease", headers=headers)
        # This response shows that the proxy has handled the headers by themselves.
        assert connection.sock.recv(1024).startswith(b"HTTP/1.1 100 ")
        connection.send(b"{}")
        assert connection.getresponse().status == 503
        assert setup.metric(UNAVAILABLE).total() - before > 1, f"{proxy} did not repeat {method}"
    query(admin, "alter schema hidden rename to fencegate")


def nginx_rejects_a_crowd_only_while_the_gateways_do(setup: Setup) -> None:
    first, second = setup.servers.free_port(), setup.servers.free_port()
    for port in (first, second):
        setup.start_gateway(port, "--max-waiting=3")
        setup.gateways[f"gateway-{port}"] = f"https://127.0.0.1:{port}"
    # The second change makes any number of requests count as busy.
    nginx = setup.start_proxy(first, second, changes={"acquisitions 3600": "acquisitions 4", r"\d{4}": r"\d"})
    waiters = []
    for count in range(1, 7):
        waiters.append(setup.send(nginx, "POST", f"{FENCE}/lease", WAIT))
        setup.await_waiters(count)

    def is_rejected_by_nginx_alone() -> bool:
        before = setup.metric(UNAVAILABLE)
        response = setup.request(nginx, "POST", f"{FENCE}/lease", WAIT)
        problem = json.load(response)
        assert (response.status, problem["type"]) == (503, "urn:fencegate:problem:too-many-waiting")
        assert problem["retryable"] and response.headers["Retry-After"]
        return setup.metric(UNAVAILABLE) == before

    wait_until("a rejection reaches no gateway", is_rejected_by_nginx_alone)
    assert setup.request(nginx, "PUT", f"{FENCE}/lease").status == 200
    for waiter in waiters:
        waiter.close()
    setup.await_waiters(0)
    assert setup.request(nginx, "POST", "/v1/fences/free/lease").status == 201


if __name__ == "__main__":
    memory_in_the_manual_adds_up()
    with Servers() as started:
        running = Setup(started)
        for test in (
            memory_limit_holds_with_all_connections,
            nginx_limits_bodies_but_not_streams,
            renewal_passes_many_waiters,
            acquisition_without_a_response_is_not_repeated,
            only_safe_requests_are_repeated_after_a_503,
            lease_request_with_a_late_body_is_repeated_after_a_503,
            nginx_rejects_a_crowd_only_while_the_gateways_do,
        ):
            test(running)
            print("ok ", test.__name__)
