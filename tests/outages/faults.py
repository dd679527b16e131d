"""The faults of the matrix. Each is a context manager that breaks one part, and repairs it at its end."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from signal import SIGCONT, SIGHUP, SIGKILL, SIGSTOP, SIGTERM, Signals
from threading import Event, Thread
from urllib.parse import urlsplit

from testbed.checks import TIMEOUT
from testbed.cluster import Cluster
from testbed.relay import CUT, NORMAL, SLOW

# The seconds until the primary is restarted or replaced.
PRIMARY_DOWNTIME = 5


def process_name(cluster: Cluster, part: str) -> str:
    if part == "gateway":
        return f"gateway-{cluster.gateway_ports[0]}"
    if part == "nginx":
        return f"nginx-{urlsplit(cluster.nginx).port}"
    return cluster.lock_server(is_leader=part == "leader")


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
    postmaster = (standby / "postmaster.pid").read_text().split()[0]

    def signal(number: Signals) -> None:
        os.kill(int(postmaster), number)
        # Each child has a process group of its own.
        for child in subprocess.check_output(["pgrep", "-P", postmaster]).split():
            with suppress(ProcessLookupError):
                os.kill(int(child), number)

    try:
        signal(SIGSTOP)
        yield
    finally:  # A stopped server would outlive the test.
        signal(SIGCONT)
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
