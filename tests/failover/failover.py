#!/usr/bin/python3
"""Failovers of a real Patroni cluster under load: `make test-failover`.

Starts three etcd, three Postgres nodes under Patroni, and two gateways behind haproxy. Clients acquire a lease each and write records through
haproxy. Beside them a plain SQL client, with a connection to each node, shows when any node accepts writes at all. After each fault the program
prints a row of a Markdown table. It fails if an acknowledged write is lost in synchronous mode, or if a client cannot write again by itself.

    failover.py FENCEGATE [CASE ...]      runs the program at the path FENCEGATE; names of cases, such as `switchover`
"""
import collections, http.client, json, os, pathlib, shutil, signal, sys, tempfile, threading, time, urllib.request

import psutil, psycopg

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

from testbed.cluster import LEADER_PROBES, PORT
from testbed.servers import Servers, answers, as_user, program

CLIENTS = 6
RECOVERY_TIMEOUT = 120  # seconds after a fault
NODES = ("a", "b", "c")


def eventually(condition, limit=RECOVERY_TIMEOUT):
    """Waits until the condition returns a true value, and returns it. An exception counts as false."""
    end = time.monotonic() + limit
    while True:
        try:
            if value := condition():
                return value
        except (OSError, psycopg.Error, KeyError, ValueError, http.client.HTTPException):
            pass
        if time.monotonic() > end:
            raise TimeoutError(f"nothing came within {limit} s")
        time.sleep(0.1)


class Server:
    """A process of the testbed, with the Postgres server that it may have started."""

    def __init__(self, servers, name, data=None):
        self.servers, self.name, self.data = servers, name, data
        self.start = servers.starters[name]

    @property
    def process(self):
        return self.servers.processes[self.name]

    def signal(self, number):
        """Sends a signal to all processes, as if the machine had the fault."""
        roots = [self.process.pid]
        if self.data and (pid_file := self.data / "postmaster.pid").exists():
            roots.append(int(pid_file.read_text().split()[0]))
        for root in filter(psutil.pid_exists, roots):
            for process in [psutil.Process(root), *psutil.Process(root).children(recursive=True)]:
                try:
                    process.send_signal(number)
                except psutil.NoSuchProcess:
                    pass

    def kill(self):
        self.signal(signal.SIGSTOP)  # A stopped process starts no others meanwhile.
        self.signal(signal.SIGKILL)
        self.process.wait()


class Cluster:
    """All servers."""

    is_synchronous = True

    def __init__(self, servers, fencegate):
        binaries = pathlib.Path(program("pg_controldata")).resolve().parent
        clients = [int(port) for port in PORT.findall(servers.etcd(is_quick=False, members=3)["LOCKS_URL"])]
        self.etcd = {port: Server(servers, f"etcd-{port}") for port in clients}
        self.ports = {node: servers.free_port() for node in NODES}
        self.rest = {node: servers.free_port() for node in NODES}
        self.nodes = {}
        for node in NODES:
            folder = servers.folder / f"postgres-{node}"
            folder.mkdir()
            shutil.chown(folder, *["postgres"] * 2) if os.geteuid() == 0 else None
            login = {"username": "postgres", "password": "postgres"}
            settings = {  # JSON is YAML. Timeouts are Patroni's defaults.
                "scope": "test", "name": node,
                "restapi": {"listen": f"127.0.0.1:{self.rest[node]}", "connect_address": f"127.0.0.1:{self.rest[node]}"},
                "etcd3": {"hosts": [f"127.0.0.1:{port}" for port in clients]},
                "bootstrap": {
                    "dcs": {"synchronous_mode": True, "postgresql": {"use_pg_rewind": True, "parameters": {"shared_buffers": "32MB"}}},
                    "initdb": [{"auth": "trust"}, {"encoding": "UTF8"}, "data-checksums"]},
                "postgresql": {
                    "listen": f"127.0.0.1:{self.ports[node]}", "connect_address": f"127.0.0.1:{self.ports[node]}",
                    "data_dir": str(folder / "data"), "bin_dir": str(binaries), "pgpass": str(folder / "pgpass"),
                    "pg_hba": ["local all all trust", "host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                    "parameters": {"unix_socket_directories": str(folder)},
                    "authentication": {"superuser": login, "replication": login}}}
            (folder / "patroni.yml").write_text(json.dumps(settings))
            command = as_user([program("patroni"), str(folder / "patroni.yml")])
            servers.start(f"patroni-{node}", command, lambda: True)
            self.nodes[node] = Server(servers, f"patroni-{node}", folder / "data")
            servers.callback(self.nodes[node].kill)  # Postgres leaves the process group of Patroni.
        hosts = ",".join(f"127.0.0.1:{port}" for port in self.ports.values())
        self.url = f"postgres://postgres@{hosts}/postgres?target_session_attrs=read-write"
        self.until_healthy()
        servers.run([fencegate, "migrate", "--store", self.url])
        ports = [servers.free_port(), servers.free_port()]
        serve = [fencegate, "serve", "--store", self.url, "--drain-notice", "3s"]
        for port in ports:
            servers.start(f"gateway-{port}", [*serve, "--listen", f"127.0.0.1:{port}"], lambda: True)
        self.gateways = [Server(servers, f"gateway-{port}") for port in ports]
        self.port = servers.free_port()
        # Without a database no gateway is ready. Requests then wait in any of them, and not for the next check.
        gateways = "\n".join(f"  server {check}-{port} 127.0.0.1:{port} {check}" for check in ("check", "backup") for port in ports)
        (servers.folder / "haproxy.cfg").write_text(
            "defaults\n  mode http\n  timeout connect 1s\n  timeout client 60s\n  timeout server 60s\n"
            f"frontend port\n  bind 127.0.0.1:{self.port}\n  default_backend gateways\n"
            "backend gateways\n  option httpchk GET /readyz\n  option redispatch\n  default-server inter 1s fall 2 rise 1\n"
            f"{gateways}\n")
        servers.start("haproxy", [program("haproxy"), "-f", "haproxy.cfg"], lambda: True)
        eventually(lambda: request(self.port, "GET", "/readyz")[0] == 200)

    def ask(self, node, method, path, body=None):
        """Calls Patroni's API."""
        url = f"http://127.0.0.1:{self.rest[node]}{path}"
        call = urllib.request.Request(url, method=method, data=body and json.dumps(body).encode())
        with urllib.request.urlopen(call, timeout=60) as answer:
            return answer.read()

    def leader(self):
        """Returns the name of the primary."""
        def find():
            for node in NODES:
                try:
                    members = json.loads(self.ask(node, "GET", "/cluster"))["members"]
                    return next((member["name"] for member in members if member["role"] == "leader"), None)
                except OSError:
                    pass
        return eventually(find)

    def until_healthy(self):
        """Waits until all standbys follow the primary, and in synchronous mode one of them is the synchronous one."""
        def is_healthy():
            with psycopg.connect(f"host=127.0.0.1 port={self.ports[self.leader()]} user=postgres", connect_timeout=2) as connection:
                states = connection.execute("select sync_state from pg_stat_replication where state = 'streaming'").fetchall()
            return len(states) == 2 and (not self.is_synchronous or ("sync",) in states)
        eventually(is_healthy)


def request(port, method, path, body=None, token=None):
    """Returns the status and the JSON of the answer."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=15)
    try:
        connection.request(method, path, body, {"Fencing-Token": token} if token else {})
        answer = connection.getresponse()
        text = answer.read()
        return answer.status, json.loads(text) if text[:1] == b"{" else {}
    finally:
        connection.close()


class Load:
    """Clients that write all the time, each under a fence of its own, and the plain SQL client."""

    def __init__(self, cluster):
        self.cluster, self.is_over = cluster, False
        self.written = {f"fence-{number}": [] for number in range(CLIENTS)}  # the time of each acknowledged write
        self.plain = []
        self.errors = collections.Counter()
        targets = [(self.write, fence) for fence in self.written] + [(self.write_plainly, port) for port in cluster.ports.values()]
        self.threads = [threading.Thread(target=target, args=[argument], daemon=True) for target, argument in targets]
        for thread in self.threads:
            thread.start()

    def write(self, fence):
        token, renewed = None, 0
        path = f"/v1/fences/{fence}"
        while not self.is_over:
            try:
                if token is None:
                    status, answer = request(self.cluster.port, "POST", f"{path}/lease", '{"ttl":"10s","wait":"10s"}')
                    token, renewed = answer.get("token"), time.monotonic()
                elif time.monotonic() - renewed > 3:
                    status, answer = request(self.cluster.port, "PUT", f"{path}/lease", token=token)
                    renewed = time.monotonic()
                else:
                    number = len(self.written[fence])
                    status, answer = request(self.cluster.port, "PUT", f"{path}/records/{number}", str(number), token)
                    if status < 300:
                        self.written[fence].append(time.monotonic())
                problem = answer.get("type", "").rpartition(":")[2] or (status >= 400 and f"status {status}")
                if problem == "token-not-renewed":
                    renewed = 0
                elif problem in ("token-stale", "lease-lost"):
                    token = None
            except (OSError, http.client.HTTPException):
                problem = "no answer"
            if problem:
                self.errors[problem] += 1
            time.sleep(0.2 if problem else 0.02)

    def write_plainly(self, port):
        """Inserts into a plain table of one node, on a new connection after each error."""
        while not self.is_over:
            try:
                url = f"host=127.0.0.1 port={port} user=postgres connect_timeout=2 target_session_attrs=read-write"
                with psycopg.connect(url, autocommit=True) as connection:
                    while not self.is_over:
                        connection.execute("insert into plain values (1)")
                        self.plain.append(time.monotonic())
                        time.sleep(0.02)
            except psycopg.Error:
                time.sleep(0.05)

    def are_writing_since(self, moment):
        return all(times and times[-1] > moment for times in [*self.written.values(), self.plain])

    def end(self):
        self.is_over = True
        for thread in self.threads[:CLIENTS]:
            thread.join()

    def lost_writes(self):
        lost = 0
        for fence, times in self.written.items():
            found, after = set(), ""
            while after is not None:
                answer = request(self.cluster.port, "GET", f"/v1/fences/{fence}/records?limit=1000&after={after}")[1]
                found |= {record["key"] for record in answer["records"]}
                after = answer["next"]
            lost += len({str(number) for number in range(len(times))} - found)
        return lost


def longest_gap(times, begin):
    times = [begin, *sorted(moment for moment in times if moment > begin)]
    return max(later - earlier for earlier, later in zip(times, times[1:]))


def switchover(cluster):
    """declared switchover"""
    leader = cluster.leader()
    # Patroni refuses while it has not assigned the synchronous standby yet.
    eventually(lambda: cluster.ask(leader, "POST", "/switchover", {"leader": leader}))


def dead_primary(cluster):
    """dead machine of the primary"""
    node = cluster.nodes[cluster.leader()]
    node.kill()
    return node.start


def killed_postmaster(cluster):
    """killed Postgres on the primary"""
    node = cluster.nodes[cluster.leader()]
    os.kill(int((node.data / "postmaster.pid").read_text().split()[0]), signal.SIGKILL)


def frozen_primary(cluster):
    """frozen machine of the primary"""
    node = cluster.nodes[cluster.leader()]
    node.signal(signal.SIGSTOP)

    def reset():
        """Does what a watchdog does. Without one Patroni 3.0 may give the lead back to a machine that goes on, and lose writes."""
        node.kill()
        node.start()
    return reset


def dead_etcd_leader(cluster):
    """dead etcd leader"""
    leader = next(member for port, member in cluster.etcd.items() if answers(port, *LEADER_PROBES["etcd"]))
    leader.kill()
    return leader.start


def killed_gateway(cluster):
    """killed gateway"""
    cluster.gateways[0].kill()
    return cluster.gateways[0].start


def rolling_restart(cluster):
    """rolling restart of the gateways"""
    for gateway in cluster.gateways:
        gateway.process.terminate()
        gateway.process.wait()
        gateway.start()
        port = int(gateway.name.rpartition("-")[2])
        eventually(lambda: request(port, "GET", "/readyz")[0] == 200)
        time.sleep(2)  # haproxy looks every second


def lagging_standby(cluster):
    """dead primary, asynchronous, standbys a second behind"""
    receivers = [process for process in psutil.process_iter(["cmdline"]) if "walreceiver" in " ".join(process.info["cmdline"] or [])
                 and process.ppid() in {int((node.data / "postmaster.pid").read_text().split()[0]) for node in cluster.nodes.values()}]
    for receiver in receivers:
        receiver.suspend()
    time.sleep(1)
    restart = dead_primary(cluster)
    for receiver in receivers:
        receiver.terminate()  # Otherwise it would find what the network had kept for it.
        receiver.resume()
    return restart


CASES = [switchover, killed_postmaster, dead_primary, frozen_primary, dead_etcd_leader, killed_gateway, rolling_restart, lagging_standby]


def run(cluster, case):
    """Runs a case under load, and returns its row and whether it is as promised."""
    cluster.is_synchronous = case is not lagging_standby
    cluster.ask(cluster.leader(), "PATCH", "/config", {"synchronous_mode": cluster.is_synchronous})
    cluster.until_healthy()
    with psycopg.connect(cluster.url.replace("postgres://", "postgresql://"), autocommit=True) as connection:
        connection.execute("drop table if exists plain; create table plain (value int); truncate fencegate.record")
    load = Load(cluster)
    eventually(lambda: load.are_writing_since(0))
    time.sleep(2)
    load.errors.clear()
    begin = time.monotonic()
    repair = case(cluster)
    steps = "none"
    try:
        # A fault may take a moment to show.
        time.sleep(5)
        since = time.monotonic()
        eventually(lambda: load.are_writing_since(since))
    except TimeoutError:
        steps = "needed"
    time.sleep(2)
    load.end()
    if repair:
        repair()
    cluster.until_healthy()
    gap = max(longest_gap(times, begin) for times in load.written.values())
    lost = load.lost_writes()
    errors = ", ".join(f"{count} {problem}" for problem, count in load.errors.most_common()) or "none"
    row = f"| {case.__doc__} | {gap:.1f} | {longest_gap(load.plain, begin):.1f} | {errors} | {lost} | {steps} |"
    return row, steps == "none" and (lost == 0 or not cluster.is_synchronous)


if __name__ == "__main__":
    names = sys.argv[2:]
    cases = [case for case in CASES if not names or case.__name__ in names]
    if len(sys.argv) < 2 or len(cases) < len(names):
        sys.exit(f"{__doc__}\ncases: {' '.join(case.__name__ for case in CASES)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    is_right = True
    with Servers(on_disk=True) as servers:
        cluster = Cluster(servers, str(pathlib.Path(sys.argv[1]).resolve()))
        print("| fault | seconds without writes: a client of fencegate | the plain client | errors | acknowledged writes lost | steps by hand |")
        print("| --- | --- | --- | --- | --- | --- |", flush=True)
        for case in cases:
            row, is_case_right = run(cluster, case)
            print(row, flush=True)
            is_right &= is_case_right
        if not is_right:
            logs = tempfile.mkdtemp(prefix="failover-")
            for log in servers.folder.glob("*.log"):
                shutil.copy(log, logs)
            print(f"logs: {logs}", file=sys.stderr)
    sys.exit(not is_right)
