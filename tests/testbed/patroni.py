"""The production setup with three Postgres nodes under Patroni, in synchronous mode."""

import json
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from .checks import TIMEOUT, wait_until
from .cluster import PORT, Cluster
from .production import AUTHENTICATION, replace
from .servers import Servers, answers, as_user, program


class PatroniCluster(Cluster):
    """Postgres grants the leases, and only Patroni uses etcd. A node has the name of its data folder."""

    RELAYED = ()

    def __init__(self, servers: Servers) -> None:
        self.api_ports: dict[Path, int] = {}
        super().__init__(servers, "etcd")

    def start_database(self) -> None:
        self.variables |= self.servers.etcd(is_quick=False, members=3)
        for number in range(3):
            self.start_node(self.folder / f"patroni-{number}")
        server = f"postgres://postgres@127.0.0.1:{self.databases[self.primary()]}"
        self.servers.psql(f"{server}/postgres", "-c", "create database app")
        self.variables["DATABASE_URL"] = f"{server}/app"
        self.create_schema()
        self.query("create table plain (value int)")
        self.await_standbys()

    def start_node(self, data: Path) -> None:
        self.databases[data], self.api_ports[data] = self.servers.free_port(), self.servers.free_port()
        address, api = f"127.0.0.1:{self.databases[data]}", f"127.0.0.1:{self.api_ports[data]}"
        login = {"username": "postgres", "password": "postgres"}
        # The timeouts are Patroni's defaults.
        settings = {
            "scope": "test",
            "name": data.name,
            "restapi": {"listen": api, "connect_address": api},
            "etcd3": {"hosts": [f"127.0.0.1:{port}" for port in PORT.findall(self.variables["LOCKS_URL"])]},
            "bootstrap": {
                "dcs": {"synchronous_mode": True, "postgresql": {"use_pg_rewind": True}},
                "initdb": [{"encoding": "UTF8"}, "no-locale", "data-checksums"],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(data),
                "bin_dir": str(Path(program("pg_controldata")).resolve().parent),
                "pgpass": f"{data}.pgpass",
                "pg_hba": AUTHENTICATION.strip().splitlines(),
                "parameters": {"unix_socket_directories": str(self.folder), "timezone": "UTC"},
                "authentication": {"superuser": login, "replication": login},
            },
        }
        Path(f"{data}.yml").write_text(json.dumps(settings))  # JSON is YAML.
        # Stops Postgres at the end, because it leaves the process group of Patroni.
        self.servers.control_postgres(data)
        self.servers.start(data.name, as_user([program("patroni"), f"{data}.yml"]), lambda: True)

    def start_lock_service(self, service: str) -> None:
        """Starts nothing: etcd already runs, and the gateways do not use it."""

    def configure_gateways(self) -> None:
        super().configure_gateways()
        settings = self.folder / "fencegate.toml"
        settings.write_text(replace(settings.read_text(), {'locks = "file:locks.url"': ""}))

    def primary(self) -> Path:
        """Waits until Patroni has a primary, and returns its data folder."""
        probe = (b"GET /primary HTTP/1.0\r\n\r\n", b" 200 OK")
        nodes = self.api_ports.items()
        return wait_until("a node leads", lambda: [data for data, port in nodes if answers(port, *probe)])[0]

    def request(self, method: str, path: str, **body: object) -> bool:
        """Sends a request to Patroni on the primary, and returns whether it has succeeded."""
        with closing(HTTPConnection("127.0.0.1", self.api_ports[self.primary()], TIMEOUT)) as connection:
            connection.request(method, path, json.dumps(body))
            return connection.getresponse().status == 200

    def query(self, sql: str, data: Path | None = None) -> str:
        return super().query(sql, data or self.primary())

    def await_standbys(self) -> None:
        states = "select sync_state from pg_stat_replication where state = 'streaming' order by 1"
        wait_until("all standbys follow", lambda: self.query(states).split() == ["async", "sync"])
