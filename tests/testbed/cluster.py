"""The production setup with three servers for the locks, and two standbys for Postgres."""

import re
import sys
from pathlib import Path
from subprocess import Popen

from . import network
from .checks import query, wait_until
from .production import Production
from .servers import ROOT, Servers, accepts_connections, addresses, answers

LEADER_PROBES = {
    "etcd": (b"GET /metrics HTTP/1.0\r\n\r\n", b"\netcd_server_is_leader 1"),
    "zookeeper": (b"srvr", b"\nMode: leader"),
}
PORT = re.compile(r"(?<=127\.0\.0\.1:)\d+")


class Cluster(Production):
    """Each gateway reaches Postgres and the lock service through relays of its own."""

    # The gateway's settings whose addresses get relays.
    RELAYED: tuple[str, ...] = ("store", "locks")

    def __init__(self, servers: Servers, service: str) -> None:
        super().__init__(servers)
        self.service = service
        # The port for each data folder, the primary's first.
        self.databases: dict[Path, int] = {}
        # For each of these settings, the relay of each gateway.
        self.relays: dict[str, list[Popen[bytes]]] = {setting: [] for setting in self.RELAYED}
        self.nginx = self.start(service, has_test_tables=False)["GATEWAY_URL"]
        self.haproxy = self.start_haproxy(*self.gateway_ports)

    def start_database(self) -> None:
        super().start_database()
        admin = self.variables["DATABASE_URL"]
        assert self.standby_port
        self.databases = {
            self.folder / "data": int(PORT.findall(admin)[0]),
            self.folder / "standby": self.standby_port,
            self.folder / "standby-2": self.servers.standby(admin, "standby-2"),
        }
        page = (ROOT / "docs/operations/production.md").read_text()
        [setting] = re.findall(r"synchronous_standby_names = '.*?'", page)
        for data in self.databases:
            self.configure(data, setting)
        self.await_standbys()

    def store_url_of(self, login: str) -> str:
        return f"postgres://{login}:{self.password}@{addresses(self.databases.values())}/app"

    def start_lock_service(self, service: str) -> None:
        start = self.servers.etcd if service == "etcd" else self.servers.zookeeper
        self.create_lock_login(service, start(is_quick=False, members=3)["LOCKS_URL"])

    def start_gateway(self, port: int, *flags: str) -> None:
        super().start_gateway(port, *map(self._relayed, self.relays), *flags)

    def _relayed(self, setting: str) -> str:
        """Starts a relay, and returns the flag with its addresses."""
        url = (self.folder / f"{setting}.url").read_text()
        ports = {target: self.servers.free_port() for target in PORT.findall(url)}
        name = f"relay-{setting}-{len(self.relays[setting])}"
        command = [sys.executable, network.__file__, *(f"{port}:{target}" for target, port in ports.items())]
        self.servers.start(name, command, lambda: all(map(accepts_connections, ports.values())))
        self.relays[setting].append(self.servers.processes[name])
        return f"--{setting}={PORT.sub(lambda target: str(ports[target[0]]), url)}"

    def query(self, sql: str, data: Path | None = None) -> str:
        """Runs a statement as the administrator, by default on the primary."""
        port = self.databases[data or next(iter(self.databases))]
        return query(f"postgres://postgres@127.0.0.1:{port}/app", sql)

    def configure(self, data: Path, setting: str) -> None:
        self.query(f"alter system set {setting}", data)
        self.query("select pg_reload_conf()", data)

    def control(self, data: Path, action: str) -> None:
        self.servers.run([*self.servers.control_postgres(data), action])

    def await_standbys(self) -> None:
        count = "select count(*) from pg_stat_replication where sync_state = 'quorum' and state = 'streaming'"
        wait_until("all standbys follow", lambda: int(self.query(count)) == len(self.databases) - 1)

    def promote(self) -> None:
        """Replaces the stopped primary with the standby that has received the most."""
        _, *standbys = self.databases
        received = "select pg_last_wal_receive_lsn() - '0/0'"
        other, latest = sorted(standbys, key=lambda data: int(self.query(received, data)))
        self.databases = {data: self.databases[data] for data in (latest, other)}
        self.query("select pg_promote()")
        primary = f"host=127.0.0.1 port={self.databases[latest]} user=postgres"
        self.configure(other, f"primary_conninfo = '{primary}'")

    def lock_server(self, *, is_leader: bool) -> str:
        """Returns the name of the leader's process, or that of the first follower."""
        ports = [int(port) for port in PORT.findall(self.variables["LOCKS_URL"])]
        probe = LEADER_PROBES[self.service]
        leaders = wait_until("there is a leader", lambda: [port for port in ports if answers(port, *probe)])
        return next(f"{self.service}-{port}" for port in ports if (port in leaders) == is_leader)
