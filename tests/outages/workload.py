"""Runs the workers during one fault, and collects their calls."""

import json
import sys
import time
from pathlib import Path
from typing import NamedTuple

from faults import inject

from testbed.checks import TIMEOUT, wait_until
from testbed.cluster import Cluster
from testbed.patroni import PatroniCluster
from testbed.servers import ROOT

HERE = Path(__file__).resolve().parent
WORKERS = {"python": [sys.executable, str(HERE / "worker.py")], "node": ["node", str(HERE / "worker.mjs")]}
# The least number of seconds that workers run once a fault is in place, such as after Patroni's failover.
MIN_OBSERVATION = 20


class Call(NamedTuple):
    # `hold`, `wait`, `write` or `task`. All but `hold` write one row.
    kind: str
    fence: str
    reference: int
    began: float
    took: float
    error: str | None

    @property
    def row(self) -> str:
        """Returns the key of the call's row, as psql prints it."""
        return f"{self.fence}|{self.reference}"


def routes(cluster: Cluster, fault: str) -> dict[str, str]:
    """Returns the ways in which workers reach the gateways. A list begins with the part that will fail."""
    if isinstance(cluster, PatroniCluster):
        return {"haproxy": cluster.haproxy}
    if fault.startswith("proxy-"):
        return {"list": f"{cluster.nginx},{cluster.haproxy}"}
    gateways = ",".join(f"https://127.0.0.1:{port}" for port in cluster.gateway_ports)
    return {"nginx": cluster.nginx, "haproxy": cluster.haproxy, "list": gateways}


def read_calls(cluster: Cluster, fault: str) -> list[Call]:
    logs = [(cluster.folder / f"{fault}-{language}.log").read_text() for language in WORKERS]
    lines = [line for log in logs for line in log.splitlines()]
    return [Call(*json.loads(line)) for line in lines if line.startswith('["') and line.endswith("]")]


def run(
    cluster: Cluster, fault: str, urls: dict[str, str], seconds: float
) -> tuple[dict[str, list[Call]], list[float]]:
    """Returns the calls on each route, and the control's commits. Times count from the start of the fault."""
    stop = cluster.folder / "stop"
    stop.unlink(missing_ok=True)
    variables = cluster.variables | {"PYTHONPATH": str(ROOT / "clients/python")}
    control_log = cluster.folder / f"{fault}-plain.log"
    if has_control := isinstance(cluster, PatroniCluster):
        command = [sys.executable, str(HERE / "plain_sql.py"), *map(str, cluster.databases.values())]
        cluster.servers.start(control_log.stem, command, lambda: control_log.read_text()[:1].isdigit())
        variables["SERIAL"] = "1"
    for own, other in zip(WORKERS, reversed(WORKERS), strict=True):
        command = WORKERS[own].copy()
        for route, url in urls.items():
            command += [url, f"{fault}:{route}:{own}", f"{fault}:{route}:{other}"]
        cluster.servers.start(f"{fault}-{own}", command, lambda: True, **variables)

    def all_write() -> bool:
        fences = {call.fence for call in read_calls(cluster, fault) if call.kind == "write"}
        return len(fences) == len(urls) * len(WORKERS)

    wait_until("all holders write", all_write)
    began = time.time()
    with inject(cluster, fault):
        time.sleep(max(MIN_OBSERVATION, began + seconds - time.time()))
        stop.touch()
    for language in WORKERS:
        assert cluster.servers.processes[f"{fault}-{language}"].wait(TIMEOUT) == 0, language
    calls = [call._replace(began=call.began - began) for call in read_calls(cluster, fault)]
    commits = [float(line) - began for line in control_log.read_text().split()] if has_control else []
    return {route: [call for call in calls if f":{route}:" in call.fence] for route in urls}, commits
