"""Private servers on loopback: Postgres, PgBouncer, Redis, etcd, ZooKeeper and gateways."""

import glob
import os
import platform
import pwd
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
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

ROOT = Path(__file__).resolve().parents[2]
START_TIMEOUT = 120
ZOOKEEPER_JARS = ["/usr/share/java/zookeeper.jar", "/usr/share/java/slf4j-simple.jar"]

SERVED = [
    "--table=invoice:fence=billing,entry:fence-column=fence,progress:fence-column=fence",
    "--function=pay:fence=billing",
]

Variables = dict[str, str]


def program(name: str) -> str:
    """Path of an installed program. Debian, Red Hat and Homebrew keep those of servers out of PATH."""
    homebrew = ["/opt/homebrew/opt/postgresql@", "/usr/local/opt/postgresql@"]
    prefixes = ["/usr/lib/postgresql/", "/usr/pgsql-", *homebrew]
    folders = [
        os.environ.get("FENCEGATE_TEST_POSTGRES"),
        os.environ.get("PATH", os.defpath),
        *sorted((folder for prefix in prefixes for folder in glob.glob(f"{prefix}*/bin")), reverse=True),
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


def addresses(ports: Iterable[int]) -> str:
    return ",".join(f"127.0.0.1:{port}" for port in ports)


def stop(server: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(server.pid, signal.SIGKILL)
    server.wait()


def memory_folder() -> str | None:
    """Returns a folder in memory, if it has room. On a busy disk, a commit can outlast a short lease."""
    return "/dev/shm" if os.path.isdir("/dev/shm") and shutil.disk_usage("/dev/shm").free > 4 << 30 else None


class Servers(ExitStack):
    """Starts servers in one folder, and stops them in reverse order. Each method returns its variables."""

    def __init__(self, *, on_disk: bool = False, is_isolated: bool = False) -> None:
        """Isolated servers are for a user's machine: see `_isolate`."""
        super().__init__()
        parent = None if on_disk else memory_folder()
        folder = tempfile.TemporaryDirectory(prefix="fencegate-", dir=parent, ignore_cleanup_errors=True)
        self.folder = Path(self.enter_context(folder))
        self._process_options: dict[str, Any] = {"cwd": self.folder}
        if is_isolated:
            self._isolate()
        else:
            self.folder.chmod(0o777)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        # For each process, the function that starts it again after it has exited.
        self.starters: dict[str, Callable[[], None]] = {}

    def _isolate(self) -> None:
        """Runs all commands without the user's settings, out of reach of Ctrl-C, and never as root."""
        environment = {"PATH": os.environ.get("PATH", os.defpath), "LC_ALL": "C"}
        if platform.machine() == "aarch64":
            environment["ETCD_UNSUPPORTED_ARCH"] = "arm64"
        self._process_options.update(env=environment, stdin=subprocess.DEVNULL, start_new_session=True)
        if os.geteuid() == 0:
            nobody = pwd.getpwnam("nobody")
            self._process_options.update(user=nobody.pw_uid, group=nobody.pw_gid, extra_groups=[])
        self._give_to_servers(self.folder)

    def _give_to_servers(self, *paths: Path) -> None:
        if "user" in self._process_options:
            for path in paths:
                os.lchown(path, self._process_options["user"], self._process_options["group"])

    def _without_root(self, command: list[str]) -> list[str]:
        return command if "user" in self._process_options else as_user(command)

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
        result = subprocess.run(command, capture_output=True, text=True, **self._process_options)
        if result.returncode != 0:
            sys.exit(f"{shlex.join(command)} failed:\n{result.stdout}{result.stderr}")
        return str(result.stdout)

    def psql(self, url: str, *arguments: str) -> None:
        self.run([program("psql"), "-Xq", "-v", "ON_ERROR_STOP=1", *arguments, url])

    def start(self, name: str, command: list[str], is_ready: Callable[[], bool], **variables: str) -> None:
        log = self.folder / f"{name}.log"
        # The settings of the user's own servers must not reach these.
        foreign = ("FENCEGATE_", "ETCD_", "DATABASE_URL")
        environment = {key: value for key, value in os.environ.items() if not key.startswith(foreign)}
        options: dict[str, Any] = {"env": environment, "start_new_session": True, **self._process_options}
        options["env"] = options["env"] | variables
        with log.open("ab") as file:
            server = subprocess.Popen(command, stdout=file, stderr=file, **options)
        self.callback(stop, server)
        self.starters[name] = partial(self.start, name, command, is_ready, **variables)
        self.processes[name] = server
        self.await_ready(name, is_ready)

    def await_ready(self, name: str, is_ready: Callable[[], bool]) -> None:
        deadline = time.monotonic() + START_TIMEOUT
        while not is_ready():
            if self.processes[name].poll() is not None or time.monotonic() > deadline:
                sys.exit(f"{name} did not start:\n{(self.folder / f'{name}.log').read_text()}")
            time.sleep(0.05)

    def start_members(
        self, service: str, commands: dict[int, list[str]], is_ready: Callable[[int], bool]
    ) -> Variables:
        """Starts a lock service, with a command for each client port. No member is ready without a quorum."""
        names = {port: f"{service}-{port}" if len(commands) > 1 else service for port in commands}
        for port, name in names.items():
            self.start(name, commands[port], lambda: True)
            self.starters[name] = partial(self.start, name, commands[port], partial(is_ready, port))
        for port, name in names.items():
            self.await_ready(name, partial(is_ready, port))
        return {"LOCKS_URL": f"{service}://{addresses(commands)}"}

    def create_postgres(self, data: Path, port: int, *settings: str, password: str = "") -> list[str]:
        """Returns the command of `control_postgres`."""
        initdb = [program("initdb"), "-D", str(data), "-U", "postgres", "--no-sync"]
        authentication = ["--auth=trust"]
        if password:
            (self.folder / "password").write_text(password)
            self._give_to_servers(self.folder / "password")
            authentication = ["--auth=scram-sha-256", "--pwfile=password"]
        self.run(self._without_root([*initdb, *authentication, "-E", "UTF8", "--no-locale"]))
        address = [f"port = {port}", "listen_addresses = '127.0.0.1'", "unix_socket_directories = ''"]
        # initdb takes the machine's zone.
        zone = "timezone = 'UTC'"
        with (data / "postgresql.conf").open("a") as file:
            print(*address, zone, *settings, sep="\n", file=file)
        return self.control_postgres(data)

    def control_postgres(self, data: Path) -> list[str]:
        """Returns the command that takes `start`, `stop` or `restart`. The last two crash the server."""
        control = self._without_root(
            [program("pg_ctl"), "-D", str(data), "-s", "-w", "-m", "immediate", "-l", f"{data}.log"]
        )
        stop_postgres = [*control, "stop"]
        self.callback(lambda: subprocess.run(stop_postgres, capture_output=True, **self._process_options))
        return control

    def postgres(self, schema: Path, connections: int = 300) -> Variables:
        port = self.free_port()
        control = self.create_postgres(self.folder / "data", port, f"max_connections = {connections}")
        self.run([*control, "start"])
        url = f"postgres://postgres@127.0.0.1:{port}/postgres"
        self.psql(url, "--single-transaction", "-f", str(schema.resolve()))
        restart = shlex.join([*control, "restart"])
        return {"DATABASE_URL": url, "RESTART_POSTGRES": restart, **self.pgbouncer(url)}

    def standby(self, primary: str, name: str = "standby") -> int:
        """Starts a streaming standby of the server with this URL, and returns its port."""
        port, data = self.free_port(), self.folder / name
        backup = [program("pg_basebackup"), "--write-recovery-conf", "--checkpoint=fast", "--no-sync"]
        self.run(self._without_root([*backup, "-d", primary, "-D", str(data)]))
        with (data / "postgresql.conf").open("a") as file:
            print(f"port = {port}", "wal_receiver_create_temp_slot = on", sep="\n", file=file)
        self.run([*self.control_postgres(data), "start"])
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
        command = self._without_root([program("pgbouncer"), "pgbouncer.ini"])
        self.start("pgbouncer", command, lambda: accepts_connections(port))
        return {"PGBOUNCER_URL": url.replace(f":{server.port}/", f":{port}/")}

    def redis(self) -> Variables:
        port = self.free_port()
        command = [program("redis-server"), "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        self.start("redis", command, lambda: accepts_connections(port))
        return {"REDIS_URL": f"redis://127.0.0.1:{port}"}

    def etcd(self, *, is_quick: bool = True, members: int = 1) -> Variables:
        """A quick etcd grants a TTL of one second. The other one is as the production setup starts it."""
        if is_quick:
            flags = ["--heartbeat-interval=50", "--election-timeout=500"]
        else:
            flags = ["--auto-compaction-mode=revision", "--auto-compaction-retention=10000"]
        peers = {self.free_port(): f"http://127.0.0.1:{self.free_port()}" for _ in range(members)}
        cluster = ",".join(f"{port}={peer}" for port, peer in peers.items())
        commands = {
            port: [
                program("etcd"),
                f"--name={port}",
                f"--listen-client-urls=http://127.0.0.1:{port}",
                f"--advertise-client-urls=http://127.0.0.1:{port}",
                f"--listen-peer-urls={peer}",
                f"--initial-advertise-peer-urls={peer}",
                f"--initial-cluster={cluster}",
                *flags,
            ]
            for port, peer in peers.items()
        }
        health = b"GET /health HTTP/1.0\r\n\r\n"
        return self.start_members("etcd", commands, lambda port: answers(port, health, b'"true"'))

    def zookeeper(self, *, is_quick: bool = True, members: int = 1) -> Variables:
        """A quick ZooKeeper has short ticks, and allows long sessions. The other one has the usual ones."""
        if not all(map(os.path.exists, ZOOKEEPER_JARS)):
            sys.exit("ZooKeeper is missing: tools/install-dependencies test")
        settings = ["tickTime=200", "maxSessionTimeout=60000"] if is_quick else ["tickTime=2000"]
        settings += ["clientPortAddress=127.0.0.1", "admin.enableServer=false", "preAllocSize=1024"]
        ports = {number: self.free_port() for number in range(1, members + 1)}
        if members > 1:
            settings += ["initLimit=10", "syncLimit=5"]
            settings += [f"server.{n}=127.0.0.1:{self.free_port()}:{self.free_port()}" for n in ports]
        java = [program("java"), "-Xmx128m", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData"]
        java += ["-Dzookeeper.jmx.log4j.disable=true"]
        java += ["-cp", os.pathsep.join(ZOOKEEPER_JARS), "org.apache.zookeeper.server.quorum.QuorumPeerMain"]
        commands = {}
        for number, port in ports.items():
            data = self.folder / f"zookeeper-{port}"
            data.mkdir()
            (data / "myid").write_text(str(number))
            (data / "zoo.cfg").write_text("\n".join([*settings, f"clientPort={port}", f"dataDir={data}"]))
            self._give_to_servers(data, *data.iterdir())
            commands[port] = [*java, str(data / "zoo.cfg")]
        return self.start_members("zookeeper", commands, lambda port: answers(port, b"srvr", b"\nMode: "))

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
