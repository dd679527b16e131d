"""`fencegate doctor` names each grant and each server that the production setup lacks, one at a time.

    python3 tests/deployment/doctor.py etcd      # or zookeeper

With ZooKeeper, only the lock service is taken away, because the rest is the same.
"""

import json
import os
import re
import signal
import subprocess
import sys
from dataclasses import dataclass
from urllib.parse import urlsplit

from testbed.checks import query
from testbed.production import SHIPPED, Production
from testbed.servers import Servers, fencegate

# Otherwise the CLI reads the gateway's fencegate.toml, which is in the same folder.
NO_SETTINGS = "--config=/dev/null"
# Only the application's own `create table` needs it.
UNRELATED_GRANT = "grant create on schema public to app"


@dataclass(frozen=True)
class Finding:
    severity: str
    server: str
    finding: str
    remedy: str


class Doctor:
    def __init__(self, setup: Production) -> None:
        self.setup = setup
        # For example, the lock service has only one server.
        self.known = self.run("--config=fencegate.toml")
        assert all(known.severity in ("note", "warning") for known in self.known), self.known
        assert not any("grant " in known.remedy for known in self.known), self.known

    def run(self, *flags: str) -> set[Finding]:
        command = [fencegate(), "doctor", "--output=json", *flags]
        result = subprocess.run(command, cwd=self.setup.folder, capture_output=True, text=True)
        assert result.stdout, result.stderr
        return {
            Finding(found["severity"], found["server"], found["finding"], found.get("remedy", ""))
            for found in json.loads(result.stdout)["findings"]
            if found["severity"] != "ok"
        }

    def expect(self, severity: str, text: str, *flags: str) -> None:
        """Checks for a new finding with this text, by default with the gateway's settings."""
        new = self.run(*(flags or ["--config=fencegate.toml"])) - self.known
        is_found = any(found.severity == severity and text in repr(found) for found in new)
        assert is_found, f"no {severity} with {text!r} in {new}"
        print(f"ok  {severity}: {text}")


def kill(setup: Production, server: str) -> None:
    """Leaves a zombie, so that no other process gets its id before the cleanup signals it again."""
    pid = setup.servers.processes[server].pid
    os.killpg(pid, signal.SIGKILL)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)


def shipped_grants() -> list[str]:
    """Returns each privilege that the shipped SQL grants, as a statement of its own."""
    sql = (SHIPPED / "roles.sql").read_text() + (SHIPPED / "tables.sql").read_text()
    grants = re.findall(r"^grant (.+?) ((?:on|to) .+);", sql, re.MULTILINE)
    return [f"grant {name} {target}" for names, target in grants for name in names.split(", ")]


def take_away_grants(setup: Production, doctor: Doctor) -> None:
    admin = setup.variables["DATABASE_URL"]
    for grant in shipped_grants():
        if grant == UNRELATED_GRANT:
            continue
        query(admin, grant.replace("grant", "revoke").replace(" to ", " from "))
        remedy = grant.replace("payment", "public.payment")
        if grant.endswith(" to app"):
            doctor.expect("unsafe", remedy, "--store", setup.url_of("app_login"), NO_SETTINGS)
        elif grant.startswith("grant fencegate_owner"):
            doctor.expect("down", remedy)
        else:
            is_optional = grant.split()[1] in ("insert", "update", "delete", "pg_monitor")
            doctor.expect("note" if is_optional else "warning", remedy)
        query(admin, grant)
    query(admin, "revoke fencegate_gateway from fencegate_gateway_login")
    doctor.expect("down", "the role fencegate_gateway_login may not run a gateway")
    query(admin, "grant fencegate_gateway to fencegate_gateway_login")


def take_away_lock_service(setup: Production, doctor: Doctor, service: str) -> None:
    locks = setup.variables["LOCKS_URL"]
    # etcd's user has rights on one prefix, and ZooKeeper's nodes belong to the login that has created them.
    stranger = f"{locks}/other" if service == "etcd" else locks.replace(setup.password, "wrong")
    doctor.expect("down", "it cannot grant locks", "--config=fencegate.toml", "--locks", stranger)
    kill(setup, service)
    doctor.expect("down", f"{service} at 127.0.0.1:{urlsplit(locks).port}")


def take_away_gateways(setup: Production, doctor: Doctor) -> None:
    proxy = setup.variables["GATEWAY_URL"]
    gateways = {f"gateway-{port}": f"https://127.0.0.1:{port}" for port in setup.gateway_ports}
    through_proxy = ["--ca=ca.pem", "--gateway", proxy, NO_SETTINGS]
    assert all(found.severity == "note" for found in doctor.run(*through_proxy))
    for name, url in gateways.items():
        kill(setup, name)
        doctor.expect("down", url, "--ca=ca.pem", "--gateway", url, NO_SETTINGS)
    doctor.expect("down", proxy, *through_proxy)
    kill(setup, f"nginx-{urlsplit(proxy).port}")
    doctor.expect("down", proxy, *through_proxy)


def take_away_postgres(setup: Production, doctor: Doctor) -> None:
    servers = setup.servers
    for data, severity, text in (
        ("standby", "warning", f"127.0.0.1:{setup.standby_port} in the URL accepts no connection"),
        ("data", "down", "database: postgres app"),
    ):
        servers.run([*servers.control_postgres(setup.folder / data), "stop"])
        doctor.expect(severity, text, "--store=file:store.url", NO_SETTINGS)


def main(service: str) -> None:
    with Servers() as servers:
        setup = Production(servers)
        setup.start(service, has_test_tables=False)
        doctor = Doctor(setup)
        if service == "etcd":
            take_away_grants(setup, doctor)
            take_away_gateways(setup, doctor)
        take_away_lock_service(setup, doctor, service)
        if service == "etcd":
            take_away_postgres(setup, doctor)


if __name__ == "__main__":
    main(sys.argv[1])
