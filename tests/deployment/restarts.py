"""Workers in Python and Node.js keep their leases while their key is replaced and both gateways restart.

    python3 tests/deployment/restarts.py etcd      # or zookeeper

The servers are those of docs/operations/production.md, with a shorter drain notice.

ZooKeeper has its default settings, so it shortens the workers' TTL of ten minutes to 40 seconds.

Neither worker handles any error, so each must end with its first lease, and with each step written once.
"""

import re
import signal
import sys

from testbed.checks import TIMEOUT, query, wait_until
from testbed.production import Production
from testbed.servers import ROOT, Servers, fencegate

REQUESTED_TTL = {"etcd": 15, "zookeeper": 600}
GRANTED_TTL = {"etcd": 15, "zookeeper": 40}
# Still longer than nginx keeps an idle connection.
DRAIN_NOTICE = "--drain-notice=3s"
PYTHON = """
import itertools, os, time, fencegate
locks = fencegate.Client(gateway=os.environ["GATEWAY"], api_key_file="key", ssl="ca.pem")
with locks.lock("python", ttl=int(os.environ["TTL"])) as lease:
    progress = lease.table("progress")
    for step in itertools.takewhile(lambda _: not os.path.exists("stop"), itertools.count(1)):
        progress.insert(dict())
        for row in progress.list(step="is.null"):
            progress.patch(row["id"], dict(step=step))
        time.sleep(0.1)
"""
NODE = f"""
import {{ existsSync, readFileSync }} from 'node:fs'
import {{ setTimeout }} from 'node:timers/promises'
import {{ Client }} from '{ROOT.as_uri()}/clients/typescript/dist/index.js'
const options = {{ gateway: process.env.GATEWAY, apiKeyFile: 'key', tls: {{ ca: readFileSync('ca.pem') }} }}
await new Client(undefined, options).lock('node', {{ ttl: process.env.TTL * 1000 }}, async (lease) => {{
  const progress = lease.table('progress')
  for (let step = 1; !existsSync('stop'); step++) {{
    await progress.insert({{}})
    for await (const row of progress.list({{ step: 'is.null' }})) await progress.patch(row.id, {{ step }})
    await setTimeout(100)
  }}
}})
"""
WORKERS = {
    "python": [sys.executable, "-S", "-c", PYTHON],
    "node": ["node", "--input-type=module", "-e", NODE],
}
# Commits are slow, so that a gateway is likely to die after it has sent one.
SLOW_COMMITS = """
    create function slow() returns trigger language plpgsql
        as 'begin perform pg_sleep(0.3); return null; end';
    create constraint trigger slow after insert on progress initially deferred
        for each row execute function slow()"""


class Deployment:
    def __init__(self, servers: Servers, service: str) -> None:
        self.servers = servers
        self.production = Production(servers, DRAIN_NOTICE)
        variables = self.production.start(service, has_test_tables=True)
        self.store, self.proxy = variables["DATABASE_URL"], variables["GATEWAY_URL"]
        self.first_key = variables["GATEWAY_API_KEY"]
        self.ports = self.production.gateway_ports
        query(variables["APP_DATABASE_URL"], SLOW_COMMITS)

    def new_key(self) -> list[str]:
        """Returns the key, and its entry for the clients file."""
        return re.findall(r'fgk_\w+|"\w+:\w+"', self.servers.run([fencegate(), "key", "new", "worker"]))

    def accept(self, *entries: str) -> None:
        file = self.servers.folder / "clients.toml"
        file.write_text(re.sub("keys = .*", f"keys = [{', '.join(entries)}]", file.read_text()))

    def restart(self, ports: list[int], how: signal.Signals) -> None:
        for port in ports:
            self.servers.processes[f"gateway-{port}"].send_signal(how)
        for port in ports:
            self.servers.processes[f"gateway-{port}"].wait(TIMEOUT)
            self.production.start_gateway(port)
        self.await_progress()

    def await_progress(self) -> None:
        last = query(self.store, "select coalesce(max(id), 0) from progress")
        self.await_both(
            "write", f"select fence from progress where id > {last} group by 1 having count(*) > 1"
        )

    def await_both(self, action: str, fences: str) -> None:
        def have_both() -> bool:
            for name in WORKERS:
                assert self.servers.processes[name].poll() is None, self.log(name)
            return set(query(self.store, fences).split()) == set(WORKERS)

        wait_until(f"both workers {action}", have_both)

    def log(self, name: str) -> str:
        return (self.servers.folder / f"{name}.log").read_text()


def test(servers: Servers, service: str) -> None:
    deployment = Deployment(servers, service)
    [old_entry] = re.findall(r'"\w+:\w+"', (servers.folder / "clients.toml").read_text())
    new_key, new_entry = deployment.new_key()
    (servers.folder / "key").write_text(deployment.first_key)
    variables = {"GATEWAY": deployment.proxy, "TTL": str(REQUESTED_TTL[service])}
    for name, command in WORKERS.items():
        servers.start(name, command, lambda: True, **variables, PYTHONPATH=str(ROOT / "clients/python"))
    deployment.await_progress()

    deployment.accept(old_entry, new_entry)
    for port in deployment.ports:
        deployment.restart([port], signal.SIGTERM)
    (servers.folder / "key").write_text(new_key)
    deployment.await_progress()
    deployment.accept(new_entry)
    deployment.restart(deployment.ports, signal.SIGKILL)

    # By then, whatever the killed gateways had in the lock service has expired.
    ttl = GRANTED_TTL[service]
    expiry = query(deployment.store, f"select now() + '{2 * ttl} s'")
    is_renewed = f"expires_at between '{expiry}' and now() + '{ttl} s'"
    deployment.await_both("renew a TTL later", f"select name from fencegate.fences where {is_renewed}")
    (servers.folder / "stop").touch()
    for name in WORKERS:
        assert servers.processes[name].wait(TIMEOUT) == 0, deployment.log(name)
        steps = query(
            deployment.store, f"select step from progress where fence = '{name}' order by id"
        ).split()
        assert steps == [str(step + 1) for step in range(len(steps))], f"{name} has written {steps}"
        outcomes = query(deployment.store, f"select outcome from fencegate.history where fence = '{name}'")
        assert outcomes == "released", f"the history of {name} is {outcomes}"
        print(f"{service}: {name} has kept its lease, and written {len(steps)} steps once each")


if __name__ == "__main__":
    with Servers() as started:
        test(started, sys.argv[1])
