"""The setup of docs/operations/production.md, started from the files in deploy/production.

Addresses are on loopback, and the worker's key is valid for fences of any name. billing.sql is left out,
because the tests have their own table `invoice`. Everything else is as shipped, and the servers have their
default limits and timeouts.
"""

import hashlib
import hmac
import re
import secrets
import shlex
import shutil
from base64 import b64encode
from urllib.parse import urlsplit

from .servers import ROOT, SERVED, Servers, Variables, accepts_connections, fencegate, program

SHIPPED = ROOT / "deploy/production"
# The administrator is the test itself.
AUTHENTICATION = """
host all,replication postgres 127.0.0.1/32 trust
host all             all      127.0.0.1/32 scram-sha-256
"""
# What tables.sql does for its table, for those of served.sql.
SERVED_GRANTS = """
    select fencegate.protect('invoice', 'billing'), fencegate.protect('entry', fence_column => 'fence'),
           fencegate.protect('progress', fence_column => 'fence');
    grant select, insert, update, delete on invoice, entry, progress to fencegate_gateway"""
BILLING_SETTINGS = (
    ', "subscription:fence-column=tenant_id:fence-prefix=tenant:"',
    'function = ["create_invoice:fence-argument=tenant:fence-prefix=tenant:"]',
)


def replace(text: str, replacements: dict[str, str]) -> str:
    """Replaces all of these texts at once. Each of them must occur."""
    assert all(old in text for old in replacements), f"not all of {list(replacements)} are in:\n{text}"
    return re.sub("|".join(map(re.escape, replacements)), lambda match: replacements[match[0]], text)


def memory_limit_mib() -> int:
    """Returns a gateway's limit under Kubernetes and systemd."""
    [limit] = re.findall(r"MemoryMax=(\d+)M", (ROOT / "deploy/systemd/fencegate.service").read_text())
    assert f"limits: {{ memory: {limit}Mi }}" in (ROOT / "deploy/kubernetes/gateway.yaml").read_text()
    return int(limit)


def scram_secret(password: str) -> str:
    """Hashes a password with one iteration. With Postgres' 4096, each login stalls a debug build."""
    salt = secrets.token_bytes(16)
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, 1)
    stored_key = hashlib.sha256(hmac.digest(salted, b"Client Key", "sha256")).digest()
    server_key = hmac.digest(salted, b"Server Key", "sha256")
    parts = (b64encode(part).decode() for part in (salt, stored_key, server_key))
    return "SCRAM-SHA-256$1:{}${}:{}".format(*parts)


def start_empty_database(servers: Servers) -> Variables:
    """Starts a Postgres that demands passwords, with the empty database `app`."""
    port, data = servers.free_port(), servers.folder / "data"
    control = servers.create_postgres(data, port)
    (data / "pg_hba.conf").write_text(AUTHENTICATION)
    servers.run([*control, "start"])
    servers.psql(f"postgres://postgres@127.0.0.1:{port}/postgres", "-c", "create database app")
    url = f"postgres://postgres@127.0.0.1:{port}/app"
    return {"DATABASE_URL": url, "RESTART_POSTGRES": shlex.join([*control, "restart"])}


class Production:
    """Starts the parts of the setup. `start` starts all of them, and shows their order."""

    def __init__(self, servers: Servers, *gateway_flags: str) -> None:
        self.servers, self.folder = servers, servers.folder
        self.password = secrets.token_hex(16)
        self.variables: Variables = {}
        self.standby_port: int | None = None
        self.gateway_flags = list(gateway_flags)
        self.gateway_ports: list[int] = []

    def start(self, service: str, has_test_tables: bool) -> Variables:
        self.start_database()
        self.start_lock_service(service)
        self.configure_gateways()
        if has_test_tables:
            self.servers.psql(self.url_of("app_login"), f"-f{ROOT}/clients/served.sql", "-c", SERVED_GRANTS)
            self.gateway_flags += ["--table=payment", *SERVED]
        self.gateway_ports = [self.servers.free_port(), self.servers.free_port()]
        for port in self.gateway_ports:
            self.start_gateway(port)
        proxy = self.start_proxy(*self.gateway_ports)
        self.variables |= {"GATEWAY_URL": proxy, "OTHER_GATEWAY_URL": proxy}
        return self.variables

    def url_of(self, login: str) -> str:
        return self.variables["DATABASE_URL"].replace("//postgres@", f"//{login}:{self.password}@")

    def store_url_of(self, login: str) -> str:
        """Returns a URL with the primary, and with the standby if that was started."""
        url = self.url_of(login)
        return f"{url.removesuffix('/app')},127.0.0.1:{self.standby_port}/app" if self.standby_port else url

    def start_database(self) -> None:
        self.variables |= start_empty_database(self.servers)
        self.create_schema()
        self.standby_port = self.servers.standby(self.variables["DATABASE_URL"])

    def create_schema(self) -> None:
        admin = self.variables["DATABASE_URL"]
        self.servers.psql(admin, "-f", str(SHIPPED / "roles.sql"))
        for login in ("fencegate_owner_login", "fencegate_gateway_login", "app_login"):
            self.servers.psql(admin, "-c", f"alter role {login} password '{scram_secret(self.password)}'")
        self.servers.run([fencegate(), "migrate", "--store", self.url_of("fencegate_owner_login")])
        self.servers.psql(self.url_of("app_login"), "-f", str(SHIPPED / "tables.sql"))
        self.variables["APP_DATABASE_URL"] = self.url_of("app_login")

    def start_lock_service(self, service: str) -> None:
        start = self.servers.etcd if service == "etcd" else self.servers.zookeeper
        self.create_lock_login(service, start(is_quick=False)["LOCKS_URL"])

    def create_lock_login(self, service: str, url: str) -> None:
        address = urlsplit(url).netloc
        if service == "etcd":
            for arguments in (
                f"user add fencegate:{self.password}",
                "role add fencegate",
                "role grant-permission fencegate --prefix readwrite fencegate/locks/",
                "user grant-role fencegate fencegate",
                f"user add root:{secrets.token_hex(16)}",
                "user grant-role root root",
                "auth enable",
            ):
                etcdctl = [program("etcdctl"), f"--endpoints={address}", "--command-timeout=1m"]
                self.servers.run([*etcdctl, *arguments.split()])
        self.variables["LOCKS_URL"] = f"{service}://fencegate:{self.password}@{address}"

    def configure_gateways(self) -> None:
        self.variables |= self.servers.credentials()
        clients = self.folder / "clients.toml"
        [keys] = re.findall("keys = .*", clients.read_text())
        shipped = (SHIPPED / "clients.toml").read_text()
        clients.write_text(replace(shipped, {"keys = []": keys, '"tenant:*"': '"*"'}))
        settings = replace((SHIPPED / "fencegate.toml").read_text(), dict.fromkeys(BILLING_SETTINGS, ""))
        (self.folder / "fencegate.toml").write_text(settings)
        (self.folder / "store.url").write_text(self.store_url_of("fencegate_gateway_login"))
        (self.folder / "locks.url").write_text(self.variables["LOCKS_URL"])

    def start_gateway(self, port: int, *flags: str) -> None:
        command = [fencegate(), "serve", f"--listen=127.0.0.1:{port}", *self.gateway_flags, *flags]
        self.servers.start(f"gateway-{port}", command, lambda: accepts_connections(port))

    def start_proxy(
        self, first_gateway: int, second_gateway: int, *, changes: dict[str, str] | None = None
    ) -> str:
        """Starts nginx in front of the gateways on these ports, and returns its URL."""
        port = self.servers.free_port()
        addresses = {
            "127.0.0.1:7411": f"127.0.0.1:{first_gateway}",
            "127.0.0.1:7412": f"127.0.0.1:{second_gateway}",
            "listen 8443": f"listen 127.0.0.1:{port}",
        }
        file = self.folder / f"nginx-{port}.conf"
        file.write_text(replace((SHIPPED / "nginx.conf").read_text(), addresses | (changes or {})))
        # A folder for each proxy's own files.
        prefix = self.folder / f"nginx-{port}"
        prefix.mkdir()
        command = [program("nginx"), "-p", str(prefix), "-c", str(file), "-g", "daemon off;"]
        self.servers.start(f"nginx-{port}", command, lambda: accepts_connections(port))
        return f"https://127.0.0.1:{port}"

    def start_haproxy(self, first_gateway: int, second_gateway: int) -> str:
        """Starts the HAProxy of deploy/haproxy with TLS on both sides, and returns its URL."""
        port = self.servers.free_port()
        shutil.copy(self.folder / "tls.key", self.folder / "tls.pem.key")
        changes = {
            " gateway-1:7411": f" 127.0.0.1:{first_gateway}",
            " gateway-2:7411": f" 127.0.0.1:{second_gateway}",
            "bind :7411": f"bind 127.0.0.1:{port} ssl crt tls.pem",
            "resolvers docker init-addr none": "ssl ca-file ca.pem",
            "resolvers docker\n    parse-resolv-conf": "",
        }
        file = self.folder / f"haproxy-{port}.cfg"
        file.write_text(replace((ROOT / "deploy/haproxy/haproxy.cfg").read_text(), changes))
        command = [program("haproxy"), "-db", "-f", str(file)]
        self.servers.start(f"haproxy-{port}", command, lambda: accepts_connections(port))
        return f"https://127.0.0.1:{port}"
