"""Runs a fleet of workers through the shipped nginx, and then stops one of the two gateways.

Each holder renews a lease of 30 seconds, and writes a row twice a minute. Each standby waits for a holder's
fence. The program fails if a lease is lost, if a request fails while both gateways run, or if a gateway
exceeds the memory limit in deploy/. FENCEGATE_TEST_PROGRAM should name an optimized build.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from testbed.checks import memory_kib, query
from testbed.production import Production, memory_limit_mib
from testbed.servers import Servers, program

WORKERS_PER_SECOND = 100
# In seconds. With the start of the standbys, the first one is long enough for their waits to be repeated.
# The second one covers the drain notice and a TTL.
BOTH_GATEWAYS, ONE_GATEWAY = 35, 45


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def latency(seconds: list[float]) -> str:
    if len(seconds) < 2:
        return "none"
    percentiles = statistics.quantiles(seconds, n=100, method="inclusive")
    return f"{1000 * percentiles[49]:.0f} / {1000 * percentiles[98]:.0f} ms"


def measure(servers: Servers, service: str, holders: int, standbys: int) -> Iterator[str]:
    """Prints a row for two gateways and a row for one, and yields the problems."""
    servers.run([program("go"), "build", "-o", "workers", str(Path(__file__).with_name("workers.go"))])
    setup = Production(servers)
    variables = setup.start(service, has_test_tables=False)
    stopping, staying = (servers.processes[f"gateway-{port}"] for port in setup.gateway_ports)
    ramp = max(holders, standbys) / WORKERS_PER_SECOND
    command = [f"{servers.folder}/workers", f"-holders={holders}", f"-standbys={standbys}", f"-ramp={ramp}s"]
    environment = os.environ | variables | {"SSL_CERT_FILE": variables["GATEWAY_CA"]}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment, text=True) as workers:
        assert workers.stdin and workers.stdout
        for gateways, duration in ((2, 2 * ramp + BOTH_GATEWAYS), (1, ONE_GATEWAY)):
            if gateways == 1:
                stopping.terminate()
            time.sleep(duration)
            print(file=workers.stdin, flush=True)
            figures = json.loads(workers.stdout.readline())
            lost, failures = figures["lost"], figures["failures"]
            latencies = (latency(figures["seconds"].get(kind, [])) for kind in ("renew", "write"))
            peak = memory_kib(staying.pid, "VmHWM") // 1024
            print_row(service, holders, standbys, gateways, lost, failures or 0, *latencies, f"{peak} MiB")
            held = int(query(variables["DATABASE_URL"], "select count(*) from fencegate.fences where held"))
            if lost or held != holders:
                yield f"{service}: {lost} leases were lost, and {held} are held"
            if failures and gateways == 2:
                yield f"{service}: requests failed"
            if peak > memory_limit_mib():
                yield f"{service}: the gateway needed {peak} MiB"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--service", choices=["etcd", "zookeeper"], help="by default, one after the other")
    parser.add_argument("--holders", type=int, default=2000)
    parser.add_argument("--standbys", type=int, default=2000)
    options = parser.parse_args()
    columns = ["service", "holders", "standbys", "gateways", "leases lost", "requests failed"]
    columns += ["renewal, median / 99%", "write, median / 99%", "a gateway's memory"]
    print_row(*columns)
    print_row(*["---"] * len(columns))
    problems: list[str] = []
    for service in [options.service] if options.service else ["etcd", "zookeeper"]:
        with Servers(on_disk=True) as servers:
            problems += measure(servers, service, options.holders, options.standbys)
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    main()
