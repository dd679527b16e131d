"""Runs docker-compose.yml without a Docker engine, and follows the instructions at its top.

    docker-compose config --format json | python3 tests/deployment/compose.py

Each service is a process with the file's command and variables. Installed programs stand in for the images,
ports on loopback for the network, and SIGSTOP for `docker compose pause`.
"""

import functools
import graphlib
import json
import re
import signal
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

from testbed.checks import query, wait_until
from testbed.servers import ROOT, Servers, answers, fencegate, program


class Project:
    def __init__(self, servers: Servers, services: dict[str, Any]) -> None:
        self.servers, self.services = servers, services
        # The port on loopback for each service and port.
        self.ports: dict[tuple[str, str], int] = defaultdict(servers.free_port)
        self.hosts = {
            host: name
            for name, service in services.items()
            for host in [name, *(service["networks"]["fencegate"] or {}).get("aliases", [])]
        }

    def localize(self, name: str, text: str) -> str:
        """Replaces the addresses and mounted paths that this service sees. An unknown host is an error."""

        def address(match: re.Match[str]) -> str:
            service = name if match[1] in ("", "0.0.0.0") else self.hosts[match[1]]
            return f"127.0.0.1:{self.ports[service, match[2]]}"

        for volume in self.services[name].get("volumes", []):
            source = self.servers.folder / volume["source"]
            text = re.sub(rf"(?<![^=]){volume['target']}\b", str(source), text)
        return re.sub(r"([\w.-]*):(\d{4})\b", address, text)

    def create_database(self) -> str:
        """Does what the image of Postgres does with an empty volume, and returns the URL."""
        settings = self.services["postgres"]["environment"]
        role, database = settings["POSTGRES_USER"], settings["POSTGRES_DB"]
        url = self.servers.postgres(Path("/dev/null"))["DATABASE_URL"]
        query(url, f"create role {role} superuser login")
        query(url, f"create database {database} owner {role}")
        self.ports["postgres", "5432"] = port = int(re.findall(r":(\d+)/", url)[0])
        return f"postgres://{role}@127.0.0.1:{port}/{database}"

    def up(self) -> None:
        needs = {name: service.get("depends_on", {}) for name, service in self.services.items()}
        # The workers wait for `front`, which is healthy only once a gateway is.
        order = graphlib.TopologicalSorter(needs).static_order()
        for name in sorted(order, key=lambda name: "front" in needs[name]):
            for other in needs[name]:
                wait_until(f"{other} is ready", functools.partial(self.is_ready, other))
            if name != "postgres":
                self.start(name)

    def start(self, name: str) -> None:
        settings = self.services[name].get("environment", {})
        variables = {key: self.localize(name, value) for key, value in settings.items()}
        self.servers.start(name, self.command(name), lambda: True, **variables)

    def command(self, name: str) -> list[str]:
        service = self.services[name]
        if "build" in service:
            return [fencegate(), "serve"]
        if name == "front":
            text = Path(service["volumes"][0]["source"]).read_text()
            text = re.sub(r"^resolvers docker\n.*| resolvers docker init-addr none", "", text, flags=re.M)
            (self.servers.folder / "haproxy.cfg").write_text(self.localize(name, text))
            return [program("haproxy"), "-f", "haproxy.cfg"]
        first, *arguments = (self.localize(name, word) for word in service["command"])
        # -S leaves the installed packages out, which the image lacks.
        return [sys.executable, "-S", *arguments] if first == "python" else [program(first), *arguments]

    def is_ready(self, name: str) -> bool:
        if name == "postgres":
            return True
        if name == "setup":
            return self.servers.processes[name].poll() == 0
        port, path = ("7411", b"/readyz") if name == "front" else ("2379", b"/health")
        return answers(self.ports[name, port], b"GET %s HTTP/1.0\r\n\r\n" % path, b" 200 OK")

    def log(self, name: str) -> str:
        return (self.servers.folder / f"{name}.log").read_text()

    def get(self, path: str) -> Any:
        with build_opener(ProxyHandler({})).open(self.localize("front", f"http://front:7411{path}")) as body:
            return json.load(body)


def pause_the_holder(project: Project, database: str) -> None:
    paid_by = "select paid_by from demo_invoice where paid_by is not null order by id desc limit 1"
    holder = wait_until("a worker pays an invoice", lambda: query(database, paid_by))
    before = project.log(holder)
    wait_until("it begins with another one", lambda: project.log(holder) != before)
    project.servers.processes[holder].send_signal(signal.SIGSTOP)
    wait_until("the other worker takes over", lambda: query(database, paid_by) != holder)
    count = f"select count(*) from demo_invoice where paid_by = '{holder}'"
    paid = query(database, count)
    project.servers.processes[holder].send_signal(signal.SIGCONT)
    wait_until("the former holder is refused", lambda: "is stale" in project.log(holder))
    wait_until("the dashboard can show that", lambda: project.get("/v1/rejections?fence=demo")["rejections"])
    assert query(database, count) == paid, "the former holder has written"


def serve_own_table(project: Project, database: str) -> None:
    head = (ROOT / "docker-compose.yml").read_text()
    [(statement, table)] = re.findall(r"'(create table .*)'\n# +FENCEGATE_TABLE=(\S+)", head)
    query(database, statement)
    for name in (project.hosts["gateway-1"], project.hosts["gateway-2"]):
        project.servers.processes[name].kill()
        project.servers.processes[name].wait()
        project.services[name]["environment"]["FENCEGATE_TABLE"] += f",{table}"
        project.start(name)
    request = b"GET /v1/fences/billing/tables/invoice HTTP/1.0\r\n\r\n"
    wait_until("the table is served", lambda: answers(project.ports["front", "7411"], request, b" 200 OK"))


def main() -> None:
    with Servers() as servers:
        project = Project(servers, json.load(sys.stdin)["services"])
        database = project.create_database()
        # A volume from before `setup` existed: its user's table has ended up in fencegate's schema.
        servers.run([program("psql"), "-Xq1", "-f", str(ROOT / "sql/schema.sql"), database])
        query(database, "create table earlier as select 7")
        try:
            project.up()
            pause_the_holder(project, database)
            serve_own_table(project, database)
        except AssertionError:
            for name in servers.processes:
                print(f"{name}:\n{project.log(name)[-1500:]}")
            raise
        project.start("setup")
        wait_until("`setup` succeeds at the next start, too", lambda: project.is_ready("setup"))
        query(database, "create table later as table earlier")
        assert query(database, "table public.later") == "7"
    print("docker-compose.yml passed")


if __name__ == "__main__":
    main()
