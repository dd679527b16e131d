"""Runs the commands of docs/operations/production.md in one shell, on private servers.

python3 tests/deployment/production_page.py etcd      # or zookeeper
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import urlopen

from testbed.production import SHIPPED, replace, start_empty_database
from testbed.servers import ROOT, Servers, fencegate, program

PAGE = (ROOT / "docs/operations/production.md").read_text()
# For all commands together. They need over ten seconds of processor time, which a busy machine stretches.
PAGE_TIMEOUT = 600
# The heading of each lock service, and its address on the page.
SERVICES = {"etcd": "127.0.0.1:2379", "zookeeper": "127.0.0.1:2181"}
# The administrator has only the rights of the main user at Supabase or Neon.
MAIN_USER = """
    create role main login createrole password 'main';
    grant pg_monitor, pg_signal_backend to main with admin option;
    alter database app owner to main;
    alter schema public owner to main"""
# The backup of docs/operations/database.md.
BACKUP = 'pg_dump "$ADMIN_URL" > backup.sql'
# What psql prints for the web application's writes, after the billing job has run.
WRITES_WITHOUT_A_LOCK = {
    "delete from payment": "has no token",
    "insert into invoice (tenant_id, period) values (7, '2027-01-01')": "has no token",
    "insert into subscription (tenant_id, plan, price) values (7, 'extra', 1)": "INSERT 0 1",
    "update subscription set price = 0 where billed_period = '2026-12-01'": "UPDATE 2",
    "update invoice set memo = 'sent'": "UPDATE 1",
    "delete from invoice": "DELETE 1",
}


def commands(service: str) -> str:
    skipped = {"kubernetes", *SERVICES} - {service}
    sections = re.split(r"^##+ ", PAGE, flags=re.M)
    text = "".join(section for section in sections if section.partition("\n")[0].lower() not in skipped)
    return "".join(re.findall(r"```sh\n(.*?)```", text, flags=re.S))


def follow_the_page(servers: Servers, service: str, gateways: dict[str, str]) -> str:
    """Returns what the commands have printed, and leaves the gateways running."""
    start = servers.etcd if service == "etcd" else servers.zookeeper
    locks = start(is_quick=False)["LOCKS_URL"]
    database = start_empty_database(servers)["DATABASE_URL"]
    servers.psql(database, "-c", MAIN_USER)
    proxy = servers.free_port()

    nginx = shutil.copytree(ROOT / "deploy", servers.folder / "deploy") / "production/nginx.conf"
    nginx.write_text(replace(nginx.read_text(), gateways | {"listen 8443": f"listen 127.0.0.1:{proxy}"}))
    addresses = {
        "//postgres@": "//main:main@",
        "127.0.0.1:5432": f"127.0.0.1:{urlsplit(database).port}",
        SERVICES[service]: urlsplit(locks).netloc,
        "localhost:8443": f"localhost:{proxy}",
    }
    programs = servers.folder / "bin"
    programs.mkdir()
    for name, path in {"fencegate": fencegate(), "nginx": program("nginx")}.items():
        (programs / name).symlink_to(path)
    servers.start(
        "shell",
        ["bash", "-e", "-o", "pipefail", "-c", replace(commands(service) + BACKUP, addresses | gateways)],
        lambda: True,
        HOME=str(servers.folder),
        PATH=os.pathsep.join([str(programs), str(Path(program("psql")).parent), os.environ["PATH"]]),
        PYTHONPATH=str(ROOT / "clients/python"),
        ETCDCTL_COMMAND_TIMEOUT="1m",
    )
    status = servers.processes["shell"].wait(PAGE_TIMEOUT)
    printed = (servers.folder / "shell.log").read_text()
    assert status == 0, printed
    return printed


def scrape(servers: Servers, gateways: dict[str, str]) -> None:
    """Starts Prometheus with the page's configuration, and waits until it has scraped both gateways."""
    (shown,) = re.findall(r"```yaml\n(.*?)```", PAGE, flags=re.S)
    file = servers.folder / "fencegate-deploy/production/prometheus.yml"
    file.write_text(replace(shown, gateways | {"15s": "2s"}))
    address = f"127.0.0.1:{servers.free_port()}"

    def get(path: str) -> str:
        with urlopen(f"http://{address}/api/v1/{path}", timeout=60) as response:
            return str(response.read().decode())

    def has_scraped() -> bool:
        try:
            series = json.loads(get("query?query=fencegate_store_up"))["data"]["result"]
        except OSError:
            return False
        return [each["metric"]["job"] for each in series] == ["fencegate"] * len(gateways)

    command = [
        program("prometheus"),
        f"--config.file={file}",
        f"--storage.tsdb.path={servers.folder / 'metrics'}",
        f"--web.listen-address={address}",
    ]
    servers.start("prometheus", command, has_scraped)
    assert "FencegateDown" in get("rules")


def test(servers: Servers, service: str) -> None:
    gateways = {
        address: f"127.0.0.1:{servers.free_port()}" for address in ("127.0.0.1:7411", "127.0.0.1:7412")
    }
    printed = follow_the_page(servers, service, gateways)
    scrape(servers, gateways)
    payment, invoice = re.findall(r"```text\n(.*?)```", PAGE, flags=re.S)
    for shown in (payment, invoice):
        assert " ".join(shown.split()) in " ".join(printed.split()), printed

    application = (servers.folder / "fencegate-deploy/production/app.url").read_text().strip()
    for write, expected in WRITES_WITHOUT_A_LOCK.items():
        result = subprocess.run([program("psql"), "-Xc", write, application], capture_output=True, text=True)
        assert expected in result.stdout + result.stderr, result


def compare_proxies() -> None:
    """The tests of the gateway use the file without TLS, so both files must have the same rules."""
    plain = replace(
        (ROOT / "deploy/nginx/nginx.conf").read_text(),
        {
            "gateway-1:7411": "127.0.0.1:7411",
            "gateway-2:7411": "127.0.0.1:7412",
            "listen 7411": "listen 8443 ssl",
            "http://": "https://",
        },
    )
    for rules in plain.partition("\n")[2].split("http {\n"):
        assert rules in (SHIPPED / "nginx.conf").read_text(), f"{SHIPPED}/nginx.conf must contain:\n{rules}"


if __name__ == "__main__":
    with Servers() as started:
        test(started, sys.argv[1])
    compare_proxies()
    print(f"{sys.argv[1]}: docs/operations/production.md passed")
