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

With --locks and --production, the servers are those of docs/operations/production.md. Both URLs of
gateways lead to the proxy, the key lacks the right `admin`, and there is one more variable:

    APP_DATABASE_URL    the login of the role that owns the tables. PGBOUNCER_URL has this login, too

FENCEGATE_TEST_POSTGRES=/path/to/bin chooses another Postgres, FENCEGATE_TEST_PROGRAM another `fencegate` than
target/debug/fencegate.
"""

import argparse
import os
import signal
import subprocess
import sys
from pathlib import Path

from .production import Production
from .servers import ROOT, Servers, Variables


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
    variables = Production(servers).start(options.locks, options.tables)
    return variables | servers.pgbouncer(variables["APP_DATABASE_URL"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--locks", choices=["etcd", "zookeeper"], help="start it, and two gateways")
    parser.add_argument("--secure", action="store_true", help="the gateways demand TLS and an API key")
    parser.add_argument("--production", action="store_true", help="start the production setup")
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
