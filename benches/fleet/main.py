"""Runs a fleet of workers through the shipped nginx, overloads it, and then stops one of the two gateways.

Each holder renews a lease of 30 seconds, and writes a row twice a minute. Each standby waits for a holder's
fence. So does a crowd of further waiters, which stays for a minute once it has arrived, and leaves at once.
By default, the crowd is large enough to cost leases on two slow cores. `--crowd 0` leaves it out.

The program fails if a lease is lost, if a gateway exceeds the memory limit in deploy/, or if the fleet is not
normal before the crowd and a minute after it. FENCEGATE_TEST_PROGRAM should name an optimized build.

A plain release build or `--rate 200` makes losses more likely. With an RSA key, nginx needs an estimated 0.4
of a core for 100 new clients a second. A holder whose request has timed out must then reconnect behind
thousands of newcomers.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from testbed.checks import memory_kib, query
from testbed.production import Production, memory_limit_mib
from testbed.servers import Servers, program

WORKERS_PER_SECOND = 100
# While the fleet is normal, no request fails, and 99 % of the renewals take less than this many seconds.
NORMAL_RENEWAL = 1.0


@dataclass
class Phase:
    name: str
    seconds: float
    is_normal: bool = False
    # What the workers are told at its end.
    order: str = ""


# With the start of the standbys, this is long enough for their waits to be repeated.
SETTLING_SECONDS = 35
# This is longer than a wait.
CROWD_SECONDS = 60
AFTER_CROWD = [Phase("the minute after it", 60), Phase("later", 30, is_normal=True)]
# This covers the drain notice and a TTL.
ONE_GATEWAY = Phase("one gateway", 45)


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def percentile(seconds: list[float], percent: int) -> float:
    return statistics.quantiles(seconds, n=100, method="inclusive")[percent - 1]


def latency(seconds: list[float]) -> str:
    if len(seconds) < 2:
        return "none"
    return f"{1000 * percentile(seconds, 50):.0f} / {1000 * percentile(seconds, 99):.0f} ms"


def measure(servers: Servers, service: str, options: argparse.Namespace) -> Iterator[str]:
    """Prints a row for each phase, and yields the problems."""
    servers.run([program("go"), "build", "-o", "workers", str(Path(__file__).with_name("workers.go"))])
    setup = Production(servers)
    variables = setup.start(service, has_test_tables=False)
    stopping, staying = (servers.processes[f"gateway-{port}"] for port in setup.gateway_ports)
    holders, standbys, crowd = options.holders, options.standbys, options.crowd
    arrival = crowd / options.rate
    ramp = max(holders, standbys) / WORKERS_PER_SECOND
    command = [f"{servers.folder}/workers", f"-holders={holders}", f"-standbys={standbys}", f"-ramp={ramp}s"]
    command += [f"-crowd={crowd}", f"-arrival={arrival}s"]
    start = Phase("start", 2 * ramp + SETTLING_SECONDS, is_normal=True, order="arrive")
    overload = [Phase("with the crowd", arrival + CROWD_SECONDS, order="leave"), *AFTER_CROWD]
    environment = os.environ | variables | {"SSL_CERT_FILE": variables["GATEWAY_CA"]}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment, text=True) as workers:
        assert workers.stdin and workers.stdout
        for phase in [start, *(overload if crowd else []), ONE_GATEWAY]:
            if phase is ONE_GATEWAY:
                stopping.terminate()
            time.sleep(phase.seconds)
            print(phase.order, file=workers.stdin, flush=True)
            figures = json.loads(workers.stdout.readline())
            lost, failures = figures["lost"], figures["failures"]
            latencies = (latency(figures["seconds"].get(kind, [])) for kind in ("renew", "write"))
            peak = memory_kib(staying.pid, "VmHWM") // 1024
            print_row(service, phase.name, lost, failures or 0, *latencies, f"{peak} MiB")
            held = int(query(variables["DATABASE_URL"], "select count(*) from fencegate.fences where held"))
            if lost or held != holders:
                yield f"{service}: {lost} leases were lost, and {held} are held"
            if phase.is_normal and (failures or percentile(figures["seconds"]["renew"], 99) > NORMAL_RENEWAL):
                yield f"{service}, {phase.name}: requests failed, or renewals were slow"
            if peak > memory_limit_mib():
                yield f"{service}: the gateway needed {peak} MiB"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--service", choices=["etcd", "zookeeper"], help="by default, one after the other")
    parser.add_argument("--holders", type=int, default=2000)
    parser.add_argument("--standbys", type=int, default=2000)
    parser.add_argument("--crowd", type=int, default=10000, help="0 leaves the overload out")
    parser.add_argument("--rate", type=int, default=WORKERS_PER_SECOND, help="the crowd's arrivals a second")
    options = parser.parse_args()
    print(f"{options.holders} holders, {options.standbys} standbys, and a crowd of {options.crowd}\n")
    columns = ["service", "phase", "leases lost", "requests failed"]
    columns += ["renewal, median / 99%", "write, median / 99%", "a gateway's memory"]
    print_row(*columns)
    print_row(*["---"] * len(columns))
    problems: list[str] = []
    for service in [options.service] if options.service else ["etcd", "zookeeper"]:
        with Servers(on_disk=True) as servers:
            problems += measure(servers, service, options)
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    main()
