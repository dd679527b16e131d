"""Breaks one part of the production setup at a time, and prints what that costs healthy workers.

Workers reach the gateways through nginx, through HAProxy, and with a list of both addresses. On each route,
no lease may be lost, no call may fail, and writes must be back to normal within 15 seconds. A failover of
the primary ends the leases. Every answer must agree with the table.

The service `patroni` runs only if you name it. It has its own faults, and only the route through HAProxy.
Beside its workers, a plain SQL client shows how long the outage is without fencegate.

FENCEGATE_TEST_PROGRAM chooses another program than target/debug/fencegate.
"""

import argparse
import shutil
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise, product

import workload
from faults import FAULTS, PATRONI_FAILOVERS, PATRONI_FAULTS, PRIMARY_DOWNTIME
from workload import WORKERS, Call

from testbed.cluster import Cluster
from testbed.patroni import PatroniCluster
from testbed.servers import ROOT, Servers

DEFAULT_SERVICES = ("etcd", "zookeeper")
SERVICES = {"etcd": list(FAULTS), "zookeeper": list(FAULTS), "patroni": list(PATRONI_FAULTS)}
LOGS = ROOT / "target/outages"
# All in seconds. A fault outlasts the default TTL, and in a full run also the clients' timeout for a write.
QUICK_DURATION, FULL_DURATION = 32, 45
RECOVERY_LIMIT = 15
# Longer than a proxy's connect timeout: nginx tests a failed gateway with a client's request.
SLOW_WRITE = 3


def lost_writes(calls: list[Call], rows: set[str]) -> list[Call]:
    return [call for call in calls if call.kind != "hold" and not call.error and call.row not in rows]


def false_answers(fault: str, calls: list[Call], rows: set[str]) -> Iterator[str]:
    if fault != "asynchronous-failover":
        yield from (f"acknowledged, but missing: {call}" for call in lost_writes(calls, rows))
    for call in calls:
        if call.kind == "write" and call.error and "OutcomeUnknown" not in call.error and call.row in rows:
            yield f"failed, but stored: {call}"


def longest_gap(commits: list[float]) -> float:
    moments = [0, *sorted(moment for moment in commits if moment > 0)]
    return max((later - earlier for earlier, later in pairwise(moments)), default=0)


def slow_writes(calls: list[Call]) -> list[Call]:
    return [call for call in calls if call.kind == "write" and call.took > SLOW_WRITE]


def missed_targets(fault: str, calls: list[Call], control: list[float], is_timed: bool) -> Iterator[str]:
    if sum(call.kind in ("hold", "wait") for call in calls) != 2 * len(WORKERS):
        yield "a holder or a waiter has not reported"
    limit = RECOVERY_LIMIT + (PRIMARY_DOWNTIME if fault.startswith("primary-") else longest_gap(control))
    late = [call for call in calls if call.began > limit]
    late_tasks = [call for call in late if call.kind == "task"]
    must_succeed = late_tasks if fault == "primary-replaced" else calls
    if fault in PATRONI_FAILOVERS:
        # The waiters show that a fence whose lease the failover has ended can be acquired again.
        must_succeed = [*late_tasks, *(call for call in calls if call.kind == "wait")]
    if control and not (late_tasks and max(control) > limit):
        yield f"the workers or the control did not write after {limit:.0f} s"
    yield from (f"failed: {call}" for call in must_succeed if call.error)
    if is_timed:
        yield from (f"still slow: {call}" for call in slow_writes(late))


def costs(calls: list[Call], control: list[float], rows: set[str]) -> list[object]:
    writes = [call.took for call in calls if call.kind == "write"]
    slow = slow_writes(calls)
    done = [call for call in calls if call.kind in ("write", "task") and not call.error]
    commits = [[call.began + call.took for call in done if f":{own}" in call.fence] for own in WORKERS]
    return [
        sum(call.kind == "hold" for call in calls if call.error),
        sum(call.kind != "hold" for call in calls if call.error),
        f"{len(slow)} of {len(writes)}",
        f"{max([0, *(call.began for call in slow)]):.0f} s",
        f"{max(writes):.1f} s",
        f"{max(call.took for call in calls if call.kind == 'task'):.1f} s",
        f"{max(map(longest_gap, commits)):.1f} s",
        f"{longest_gap(control):.1f} s" if control else "",
        len(lost_writes(calls, rows)),
    ]


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def save_logs(servers: Servers, name: str) -> None:
    (LOGS / name).mkdir(parents=True, exist_ok=True)
    for log in [*servers.folder.glob("*.log"), *servers.folder.glob("nginx-*/*.log")]:
        shutil.copy(log, LOGS / name)


def run_faults(service: str, faults: list[str], is_quick: bool) -> list[str]:
    """Runs these faults on one cluster, and returns the problems."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # Stops the servers, too.
    problems = []
    with Servers() as servers:
        servers.callback(save_logs, servers, service)
        cluster = PatroniCluster(servers) if service == "patroni" else Cluster(servers, service)
        for fault in faults:
            urls = workload.routes(cluster, fault)
            if is_quick and "nginx" in urls:
                urls = {"nginx": urls["nginx"]}
            seconds = QUICK_DURATION if is_quick else FULL_DURATION
            routes, control = workload.run(cluster, fault, urls, seconds)
            rows = set(cluster.query("select tenant, reference from payment").split())
            for route, calls in routes.items():
                print_row(service, fault, route, *costs(calls, control, rows))
                found = list(false_answers(fault, calls, rows))
                found += missed_targets(fault, calls, control, not is_quick)
                problems += [f"{service} {fault} {route}: {problem}" for problem in found]
    return problems


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("cases", nargs="*", help=f"SERVICE, FAULT or SERVICE:FAULT. Faults: {SERVICES}")
    parser.add_argument("--quick", action="store_true", help="for a busy machine: only nginx, at any speed")
    options = parser.parse_args()
    names = {(one, fault): {one, f"{one}:{fault}"} for one in SERVICES for fault in SERVICES[one]}
    for one, fault in product(DEFAULT_SERVICES, FAULTS):
        names[one, fault].add(fault)
    wanted = set(options.cases or DEFAULT_SERVICES)
    if unknown := wanted.difference(*names.values()):
        parser.error(f"unknown cases: {', '.join(unknown)}")

    shutil.rmtree(LOGS, ignore_errors=True)
    columns = ["service", "fault", "route", "leases lost", "calls failed", f"writes over {SLOW_WRITE} s"]
    columns += ["the last began at", "longest write", "longest task"]
    columns += ["a worker wrote nothing for", "plain SQL wrote nothing for", "acknowledged writes lost"]
    print_row(*columns)
    print_row(*["---"] * len(columns))
    runs = []
    # One cluster for each service. With more on two cores, the times would measure the wait for a processor.
    with ProcessPoolExecutor(len(SERVICES)) as pool:
        for service in SERVICES:
            if faults := [fault for fault in SERVICES[service] if names[service, fault] & wanted]:
                runs.append(pool.submit(run_faults, service, faults, options.quick))
    if problems := [problem for run in runs for problem in run.result()]:
        sys.exit("\n".join([*problems, f"The logs are in {LOGS}"]))


if __name__ == "__main__":
    main()
