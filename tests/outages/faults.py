"""The faults of the matrix. Each is a context manager that breaks one part, and repairs it at its end."""

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from signal import SIGCONT, SIGHUP, SIGKILL, SIGSTOP, SIGTERM, Signals
from threading import Event, Thread
from urllib.parse import urlsplit

from testbed.checks import TIMEOUT, wait_until
from testbed.cluster import Cluster
from testbed.network import CUT, NORMAL, SLOW
from testbed.patroni import PatroniCluster

# The seconds until the primary is restarted or replaced.
PRIMARY_DOWNTIME = 5


def process_name(cluster: Cluster, part: str) -> str:
    if part == "gateway":
        return f"gateway-{cluster.gateway_ports[0]}"
    if part == "nginx":
        return f"nginx-{urlsplit(cluster.nginx).port}"
    return cluster.lock_server(is_leader=part == "leader")


def postmaster_pid(data: Path) -> int:
    return int((data / "postmaster.pid").read_text().split()[0])


def signal_postgres(data: Path, number: Signals) -> None:
    """Signals each process of a server, because each has a process group of its own."""
    postmaster = postmaster_pid(data)
    os.kill(postmaster, SIGSTOP)  # So that it starts no other process meanwhile.
    children = subprocess.check_output(["pgrep", "-P", str(postmaster)]).split()
    for pid in [*map(int, children), postmaster]:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


@contextmanager
def ended(cluster: Cluster, part: str, how: Signals) -> Iterator[None]:
    name = process_name(cluster, part)
    os.killpg(cluster.servers.processes[name].pid, how)
    yield
    cluster.servers.processes[name].wait(TIMEOUT)
    cluster.servers.starters[name]()


@contextmanager
def silent(cluster: Cluster, part: str) -> Iterator[None]:
    name = process_name(cluster, part)
    process = cluster.servers.processes[name]
    os.killpg(process.pid, SIGSTOP)
    yield
    if (cluster.service, part) == ("etcd", "leader"):
        # If it woke up, it would revoke the leases of any client, well into the next fault.
        os.killpg(process.pid, SIGKILL)
        process.wait(TIMEOUT)
        cluster.servers.starters[name]()
    else:
        os.killpg(process.pid, SIGCONT)


@contextmanager
def slow(cluster: Cluster, part: str) -> Iterator[None]:
    """The process runs for a quarter of the time."""
    process = cluster.servers.processes[process_name(cluster, part)]
    repaired = Event()

    def stall() -> None:
        while not repaired.wait(0.2):
            process.send_signal(SIGSTOP)
            time.sleep(0.6)
            process.send_signal(SIGCONT)

    Thread(target=stall, daemon=True).start()
    yield
    repaired.set()


@contextmanager
def cut_off(cluster: Cluster, setting: str) -> Iterator[None]:
    relay = cluster.relays[setting][0]
    relay.send_signal(CUT)
    yield
    relay.send_signal(NORMAL)


@contextmanager
def slow_lock_service(cluster: Cluster) -> Iterator[None]:
    """Each response of each member takes 1.2 seconds."""
    for relay in cluster.relays["locks"]:
        relay.send_signal(SLOW)
    yield
    for relay in cluster.relays["locks"]:
        relay.send_signal(NORMAL)


@contextmanager
def reloaded_nginx(cluster: Cluster) -> Iterator[None]:
    cluster.servers.processes[process_name(cluster, "nginx")].send_signal(SIGHUP)
    yield


@contextmanager
def killed_standby(cluster: Cluster) -> Iterator[None]:
    _, standby, _ = cluster.databases
    cluster.control(standby, "stop")
    yield
    cluster.control(standby, "start")
    cluster.await_standbys()


@contextmanager
def silent_standby(cluster: Cluster) -> Iterator[None]:
    _, standby, _ = cluster.databases
    try:
        signal_postgres(standby, SIGSTOP)
        yield
    finally:  # A stopped server would outlive the test.
        signal_postgres(standby, SIGCONT)
    cluster.await_standbys()


@contextmanager
def crashed_primary(cluster: Cluster, *, is_replaced: bool) -> Iterator[None]:
    primary, *_ = cluster.databases
    cluster.control(primary, "stop")
    time.sleep(PRIMARY_DOWNTIME)
    if is_replaced:
        cluster.promote()
    else:
        cluster.control(primary, "start")
    yield
    cluster.await_standbys()


@contextmanager
def restarted_gateways(cluster: Cluster) -> Iterator[None]:
    for name in (f"gateway-{port}" for port in cluster.gateway_ports):
        cluster.servers.processes[name].terminate()
        cluster.servers.processes[name].wait(TIMEOUT)
        cluster.servers.starters[name]()
    yield


@contextmanager
def switchover(cluster: PatroniCluster) -> Iterator[None]:
    leader = cluster.primary().name
    # Patroni rejects the request until it has recorded which standby is the synchronous one.
    wait_until("Patroni switches over", lambda: cluster.request("POST", "/switchover", leader=leader))
    yield
    cluster.await_standbys()


@contextmanager
def killed_postmaster(cluster: PatroniCluster) -> Iterator[None]:
    os.kill(postmaster_pid(cluster.primary()), SIGKILL)
    yield
    cluster.await_standbys()


@contextmanager
def failed_machine(cluster: PatroniCluster, how: Signals, *, lag: float = 0) -> Iterator[None]:
    """Patroni and Postgres fail on the primary. The standbys miss its last `lag` seconds."""
    primary = cluster.primary()
    patroni = cluster.servers.processes[primary.name]
    lagging = [data for data in cluster.databases if lag and data != primary]
    receivers = [int(cluster.query("select pid from pg_stat_wal_receiver", data)) for data in lagging]
    for receiver in receivers:
        os.kill(receiver, SIGSTOP)
    time.sleep(lag)
    os.killpg(patroni.pid, how)
    signal_postgres(primary, how)
    for receiver in receivers:
        os.kill(receiver, SIGTERM)  # Otherwise it would read what the network has kept for it.
        os.kill(receiver, SIGCONT)
    try:
        cluster.primary()
        yield
    finally:
        if how == SIGSTOP:
            # As a watchdog does. If the machine woke up, Patroni 3.0 could let it lead, and lose writes.
            os.killpg(patroni.pid, SIGKILL)
            signal_postgres(primary, SIGKILL)
    patroni.wait(TIMEOUT)
    cluster.servers.starters[primary.name]()
    cluster.await_standbys()


@contextmanager
def asynchronous_failover(cluster: PatroniCluster) -> Iterator[None]:
    assert cluster.request("PATCH", "/config", synchronous_mode=False)
    wait_until("no standby is synchronous", lambda: not cluster.query("show synchronous_standby_names"))
    with failed_machine(cluster, SIGKILL, lag=1):
        yield
        assert cluster.request("PATCH", "/config", synchronous_mode=True)


FAULTS: dict[str, Callable[[Cluster], AbstractContextManager[None]]] = {
    "none": lambda _: nullcontext(),
    "gateway-stopped": lambda cluster: ended(cluster, "gateway", SIGTERM),
    "gateway-killed": lambda cluster: ended(cluster, "gateway", SIGKILL),
    "gateway-silent": lambda cluster: silent(cluster, "gateway"),
    "gateway-slow": lambda cluster: slow(cluster, "gateway"),
    "cut-locks": lambda cluster: cut_off(cluster, "locks"),
    "cut-store": lambda cluster: cut_off(cluster, "store"),
    "leader-stopped": lambda cluster: ended(cluster, "leader", SIGTERM),
    "leader-killed": lambda cluster: ended(cluster, "leader", SIGKILL),
    "leader-silent": lambda cluster: silent(cluster, "leader"),
    "follower-killed": lambda cluster: ended(cluster, "follower", SIGKILL),
    "follower-silent": lambda cluster: silent(cluster, "follower"),
    "locks-slow": slow_lock_service,
    "standby-killed": killed_standby,
    "standby-silent": silent_standby,
    "nginx-reloaded": reloaded_nginx,
    "proxy-killed": lambda cluster: ended(cluster, "nginx", SIGKILL),
    "proxy-silent": lambda cluster: silent(cluster, "nginx"),
    "primary-restarted": lambda cluster: crashed_primary(cluster, is_replaced=False),
    # The last one, because it leaves only one standby.
    "primary-replaced": lambda cluster: crashed_primary(cluster, is_replaced=True),
}
PATRONI_FAILOVERS: dict[str, Callable[[PatroniCluster], AbstractContextManager[None]]] = {
    "switchover": switchover,
    "postmaster-killed": killed_postmaster,
    "machine-killed": lambda cluster: failed_machine(cluster, SIGKILL),
    "machine-frozen": lambda cluster: failed_machine(cluster, SIGSTOP),
    "asynchronous-failover": asynchronous_failover,
}
PATRONI_FAULTS = PATRONI_FAILOVERS | {
    "leader-killed": FAULTS["leader-killed"],
    "gateway-killed": FAULTS["gateway-killed"],
    "gateways-restarted": restarted_gateways,
}


def inject(cluster: Cluster, fault: str) -> AbstractContextManager[None]:
    return PATRONI_FAULTS[fault](cluster) if isinstance(cluster, PatroniCluster) else FAULTS[fault](cluster)
