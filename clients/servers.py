#!/usr/bin/env python3
"""Runs a command with private servers on loopback, and stops them at its end.

    clients/servers.py python3 -m pytest clients/python
    clients/servers.py --locks etcd --secure sh

The command gets these variables:

    DATABASE_URL        Postgres with the functions in sql/
    RESTART_POSTGRES    a shell command that crashes this Postgres, and starts it again
    PGBOUNCER_URL       the same database, through PgBouncer in transaction mode with three connections
    REDIS_URL           Redis

With --locks:

    LOCKS_URL           etcd or ZooKeeper, as `fencegate --locks` takes it
    GATEWAY_URL         a gateway for this database and this lock service
    OTHER_GATEWAY_URL   a second one
    GATEWAY_LOGS        the files with their logs, separated by a comma

With --tables, the gateways serve the tables and the function in served.sql.

With --secure:

    GATEWAY_API_KEY     the key that both gateways demand, which has every right
    GATEWAY_CA          the file of the authority that signed their certificate

With --locks and --production, the servers are those of docs/production.md: see production.py. Both URLs of
gateways lead to the proxy, the key lacks the right `admin`, and there is one more variable:

    APP_DATABASE_URL    the login of the role that owns the tables. PGBOUNCER_URL has this login, too

FENCEGATE_TEST_POSTGRES=/path/to/bin chooses another Postgres, FENCEGATE_TEST_PROGRAM another `fencegate` than
target/debug/fencegate.
"""

from __future__ import annotations

import argparse
import glob
import os
import re
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlsplit

ROOT = Path(__file__).resolve().parent.parent
START_TIMEOUT = 120
ZOOKEEPER_JARS = ["/usr/share/java/zookeeper.jar", "/usr/share/java/slf4j-simple.jar"]

SERVED = [
    "--table=invoice:fence=billing,entry:fence-column=fence,progress:fence-column=fence",
    "--function=pay:fence=billing",
]

Variables = dict[str, str]


def program(name: str) -> str:
    """Path of an installed program. Debian keeps those of servers out of PATH."""
    folders = [
        os.environ.get("FENCEGATE_TEST_POSTGRES"),
        os.environ.get("PATH", os.defpath),
        *sorted(glob.glob("/usr/lib/postgresql/*/bin"), reverse=True),
        "/usr/sbin",
        "/usr/local/sbin",
    ]
    found = shutil.which(name, path=os.pathsep.join(filter(None, folders)))
    return found or sys.exit(f"{name} is missing: tools/install-dependencies test")


def fencegate() -> str:
    path = Path(os.environ.get("FENCEGATE_TEST_PROGRAM", ROOT / "target/debug/fencegate")).resolve()
    return str(path) if path.is_file() else sys.exit(f"{path} is missing: cargo build")


def as_user(command: list[str]) -> list[str]:
    """Postgres and PgBouncer refuse to run as root."""
    return ["runuser", "-u", "postgres", "--", *command] if os.getuid() == 0 else command


def accepts_connections(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
        return True
    return False


def answers(port: int, request: bytes, expected: bytes) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), 5) as connection:
        connection.sendall(request)
        return expected in connection.makefile("rb").read()
    return False


def stop(server: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(server.pid, signal.SIGKILL)
    server.wait()


def memory_folder() -> str | None:
    """Returns a folder in memory, if it has room. On a busy disk, a commit can outlast a short lease."""
    return "/dev/shm" if os.path.isdir("/dev/shm") and shutil.disk_usage("/dev/shm").free > 4 << 30 else None


class Servers(ExitStack):
    """Starts servers in one folder, and stops them in reverse order. Each method returns its variables."""

    def __init__(self, *, on_disk: bool = False) -> None:
        super().__init__()
        parent = None if on_disk else memory_folder()
        folder = tempfile.TemporaryDirectory(prefix="fencegate-", dir=parent, ignore_cleanup_errors=True)
        self.folder = Path(self.enter_context(folder))
        self.folder.chmod(0o777)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def free_port(self) -> int:
        """Reserves a TCP port by the UDP port of the same number, as the tests in Rust do.

        It is below the ports of outgoing connections, which could take it while its server restarts.
        """
        while True:
            port = 10000 + secrets.randbelow(20000)
            with suppress(OSError), socket.socket() as listener:
                listener.bind(("127.0.0.1", port))
                self.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
                return port

    def run(self, command: list[str]) -> str:
        result = subprocess.run(command, cwd=self.folder, capture_output=True, text=True)
        if result.returncode != 0:
            sys.exit(f"{shlex.join(command)} failed:\n{result.stdout}{result.stderr}")
        return result.stdout

    def psql(self, url: str, *arguments: str) -> None:
        self.run([program("psql"), "-Xq", "-v", "ON_ERROR_STOP=1", *arguments, url])

    def start(self, name: str, command: list[str], is_ready: Callable[[], bool], **variables: str) -> None:
        log = self.folder / f"{name}.log"
        # The settings of the user's own servers must not reach these.
        foreign = ("FENCEGATE_", "ETCD_", "DATABASE_URL")
        environment = {key: value for key, value in os.environ.items() if not key.startswith(foreign)}
        with log.open("wb") as file:
            server = subprocess.Popen(
                command,
                cwd=self.folder,
                env=environment | variables,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self.callback(stop, server)
        self.processes[name] = server
        deadline = time.monotonic() + START_TIMEOUT
        while not is_ready():
            if server.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"{name} did not start:\n{log.read_text()}")
            time.sleep(0.05)

    def create_postgres(self, data: Path, port: int, *settings: str) -> list[str]:
        """Returns the command of `control_postgres`."""
        initdb = [program("initdb"), "-D", str(data), "-A", "trust", "-U", "postgres", "--no-sync"]
        self.run(as_user([*initdb, "-E", "UTF8", "--no-locale"]))
        address = [f"port = {port}", "listen_addresses = '127.0.0.1'", "unix_socket_directories = ''"]
        with (data / "postgresql.conf").open("a") as file:
            print(*address, *settings, sep="\n", file=file)
        return self.control_postgres(data)

    def control_postgres(self, data: Path) -> list[str]:
        """Returns the command that takes `start`, `stop` or `restart`. The last two crash the server."""
        control = as_user(
            [program("pg_ctl"), "-D", str(data), "-s", "-w", "-m", "immediate", "-l", f"{data}.log"]
        )
        self.callback(subprocess.run, [*control, "stop"], cwd=self.folder, capture_output=True)
        return control

    def postgres(self, schema: Path, connections: int = 300) -> Variables:
        port = self.free_port()
        control = self.create_postgres(self.folder / "data", port, f"max_connections = {connections}")
        self.run([*control, "start"])
        url = f"postgres://postgres@127.0.0.1:{port}/postgres"
        self.psql(url, "--single-transaction", "-f", str(schema.resolve()))
        restart = shlex.join([*control, "restart"])
        return {"DATABASE_URL": url, "RESTART_POSTGRES": restart, **self.pgbouncer(url)}

    def standby(self, primary: str) -> int:
        """Starts a streaming standby of the server with this URL, and returns its port."""
        port, data = self.free_port(), self.folder / "standby"
        backup = [program("pg_basebackup"), "--write-recovery-conf", "--checkpoint=fast", "--no-sync"]
        self.run(as_user([*backup, "-d", primary, "-D", str(data)]))
        options = f"-p {port} -c wal_receiver_create_temp_slot=on"
        self.run([*self.control_postgres(data), "-o", options, "start"])
        return port

    def pgbouncer(self, url: str) -> Variables:
        port = self.free_port()
        server = urlsplit(url)
        (self.folder / "users").write_text(f'"{server.username}" "{server.password or ""}"\n')
        (self.folder / "pgbouncer.ini").write_text(
            f"[databases]\n{server.path[1:]} = host=127.0.0.1 port={server.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            "auth_type = trust\nauth_file = users\npool_mode = transaction\ndefault_pool_size = 3\n"
        )
        command = as_user([program("pgbouncer"), "pgbouncer.ini"])
        self.start("pgbouncer", command, lambda: accepts_connections(port))
        return {"PGBOUNCER_URL": url.replace(f":{server.port}/", f":{port}/")}

    def redis(self) -> Variables:
        port = self.free_port()
        command = [program("redis-server"), "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        self.start("redis", command, lambda: accepts_connections(port))
        return {"REDIS_URL": f"redis://127.0.0.1:{port}"}

    def etcd(self, *, is_quick: bool = True) -> Variables:
        """A quick etcd grants a TTL of one second. The other one is as docs/production.md starts it."""
        port = self.free_port()
        client, peer = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{self.free_port()}"
        command = [
            program("etcd"),
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=default={peer}",
        ]
        if is_quick:
            command += ["--heartbeat-interval=50", "--election-timeout=500"]
        else:
            command += ["--auto-compaction-mode=revision", "--auto-compaction-retention=10000"]
        self.start("etcd", command, lambda: answers(port, b"GET /health HTTP/1.0\r\n\r\n", b'"true"'))
        return {"LOCKS_URL": f"etcd://127.0.0.1:{port}"}

    def zookeeper(self, *, is_quick: bool = True) -> Variables:
        """A quick ZooKeeper has short ticks, and allows long sessions. The other one has the usual ones."""
        if not all(map(os.path.exists, ZOOKEEPER_JARS)):
            sys.exit("ZooKeeper is missing: tools/install-dependencies test")
        port = self.free_port()
        timeouts = "tickTime=200\nmaxSessionTimeout=60000" if is_quick else "tickTime=2000"
        (self.folder / "zoo.cfg").write_text(
            f"clientPortAddress=127.0.0.1\nclientPort={port}\ndataDir={self.folder}/zookeeper\n"
            f"{timeouts}\nadmin.enableServer=false\npreAllocSize=1024\n"
        )
        java = [program("java"), "-Xmx128m", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData"]
        server = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        command = [*java, "-cp", os.pathsep.join(ZOOKEEPER_JARS), server, "./zoo.cfg"]
        self.start("zookeeper", command, lambda: answers(port, b"srvr", b"\nMode: "))
        return {"LOCKS_URL": f"zookeeper://127.0.0.1:{port}"}

    def credentials(self) -> Variables:
        """Writes the clients file and the certificate of the gateways."""
        printed = self.run([fencegate(), "key", "new", "tests"])
        key, keys = re.findall(r"fgk_\w+|keys = .*", printed)
        rights = 'rights = { "*" = ["lease", "write", "read", "admin"] }'
        (self.folder / "clients.toml").write_text(f"[clients.tests]\n{keys}\n{rights}\n")
        (self.folder / "tls.cnf").write_text(
            "[req]\ndistinguished_name = req\n"
            "[ca]\nbasicConstraints = critical, CA:true\nkeyUsage = keyCertSign\n"
            "subjectKeyIdentifier = hash\n"
            "[gateway]\nsubjectAltName = IP:127.0.0.1, DNS:localhost\nauthorityKeyIdentifier = keyid\n"
        )
        request = "req -config tls.cnf -newkey rsa:2048 -nodes"
        for arguments in (
            f"{request} -x509 -extensions ca -subj /CN=authority -keyout ca.key -out ca.pem",
            f"{request} -subj /CN=gateway -keyout tls.key -out tls.csr",
            "x509 -req -in tls.csr -CA ca.pem -CAkey ca.key -set_serial 1 -sha256"
            " -extfile tls.cnf -extensions gateway -out tls.pem",
        ):
            self.run([program("openssl"), *arguments.split()])
        return {"GATEWAY_API_KEY": key, "GATEWAY_CA": str(self.folder / "ca.pem")}

    def tables(self, store: str) -> list[str]:
        """Runs served.sql, and returns the flags for a gateway."""
        self.psql(store, "-f", str(ROOT / "clients/served.sql"))
        return SERVED

    def gateway(
        self, variable: str, store: str, locks: str, is_secure: bool, *flags: str, port: int = 0
    ) -> Variables:
        port = port or self.free_port()
        url = f"{'https' if is_secure else 'http'}://127.0.0.1:{port}"
        command = [fencegate(), "serve", f"--listen=127.0.0.1:{port}", f"--advertise={url}"]
        command += [f"--store={store}", f"--locks={locks}", "--allow-force-release", *flags]
        if is_secure:
            command += ["--clients=clients.toml", "--tls-certificate=tls.pem", "--tls-key=tls.key"]
        self.start(f"gateway-{port}", command, lambda: accepts_connections(port))
        return {variable: url}


def start_simple_setup(servers: Servers, options: argparse.Namespace) -> Variables:
    variables = servers.postgres(options.schema)
    if options.locks:
        variables |= servers.etcd() if options.locks == "etcd" else servers.zookeeper()
        variables |= servers.credentials() if options.secure else {}
        store, locks = variables["DATABASE_URL"], variables["LOCKS_URL"]
        flags = servers.tables(store) if options.tables else []
        for name in ("GATEWAY_URL", "OTHER_GATEWAY_URL"):
            variables |= servers.gateway(name, store, locks, options.secure, *flags)
    return variables


def start_production_setup(servers: Servers, options: argparse.Namespace) -> Variables:
    from production import Production  # It imports this module.

    variables = Production(servers).start(options.locks, options.tables)
    return variables | servers.pgbouncer(variables["APP_DATABASE_URL"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--locks", choices=["etcd", "zookeeper"], help="start it, and two gateways")
    parser.add_argument("--secure", action="store_true", help="the gateways demand TLS and an API key")
    parser.add_argument("--production", action="store_true", help="start the setup of docs/production.md")
    parser.add_argument("--tables", action="store_true", help="the gateways serve what served.sql creates")
    parser.add_argument("--schema", type=Path, default=ROOT / "sql/schema.sql", help="the script to install")
    parser.add_argument("--on-disk", action="store_true", help="keep no data in memory: for measurements")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if not options.command:
        sys.exit(parser.format_help())
    if (options.secure or options.production) and not options.locks:
        parser.error("--secure and --production are about the gateways, so they need --locks")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # Stops the servers, too.
    with Servers(on_disk=options.on_disk) as servers:
        start = start_production_setup if options.production else start_simple_setup
        variables = start(servers, options) | servers.redis()
        variables["GATEWAY_LOGS"] = ",".join(map(str, servers.folder.glob("gateway-*.log")))
        return subprocess.run(options.command, env={**os.environ, **variables}).returncode


if __name__ == "__main__":
    sys.exit(main())
