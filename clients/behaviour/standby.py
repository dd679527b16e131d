"""A streaming standby of the test's database."""

import os
import signal
import sys
import threading
from pathlib import Path
from urllib.parse import urlsplit

from process import eventually
from psql import Psql

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
import servers

# The checkpoint of one base backup can remove the WAL that another standby still needs, until that
# standby has its replication slot.
ONE_BACKUP = threading.Lock()

# With a list of the functions that write, Pgpool-II takes all others for harmless.
PGPOOL = """
listen_addresses = '127.0.0.1'
port = {port}
pcp_listen_addresses = '127.0.0.1'
pcp_port = {control_port}
pid_file_name = '{folder}/pgpool.pid'
socket_dir = '{folder}'
pcp_socket_dir = '{folder}'
logdir = '{folder}'
pool_passwd = ''
num_init_children = 8
backend_clustering_mode = 'streaming_replication'
sr_check_user = 'postgres'
backend_hostname0 = '127.0.0.1'
backend_port0 = {primary}
backend_weight0 = 0
backend_hostname1 = '127.0.0.1'
backend_port1 = {standby}
backend_weight1 = 1
failover_on_backend_shutdown = off
load_balance_mode = on
allow_sql_comments = on
write_function_list = 'nextval,setval'
"""


def with_port(url: str, port: int) -> str:
    return url.replace(f":{urlsplit(url).port}/", f":{port}/")


class Standby:
    def __init__(self) -> None:
        self.servers = servers.Servers()
        with ONE_BACKUP:
            self.port = self.servers.standby(os.environ["DATABASE_URL"])
            self.sql = Psql(self.url_like(os.environ["DATABASE_URL"]))
            eventually(lambda: self.sql("select slot_name is not null from pg_stat_wal_receiver"))

    def url_like(self, primary: str) -> str:
        """Returns the standby's URL, with the login and the database of a URL of the primary."""
        return with_port(primary, self.port)

    def start_load_balancer(self, primary: str) -> str:
        """Starts a Pgpool-II that sends queries here, and writes to the primary. Returns its URL."""
        folder, port = self.servers.folder, self.servers.free_port()
        settings = PGPOOL.format(
            folder=folder,
            port=port,
            control_port=self.servers.free_port(),
            primary=urlsplit(primary).port,
            standby=self.port,
        )
        (folder / "pgpool.conf").write_text(settings)
        (folder / "pcp.conf").touch()
        command = [servers.program("pgpool"), "-n", f"-f{folder}/pgpool.conf", f"-F{folder}/pcp.conf"]
        self.servers.start("pgpool", command, lambda: servers.accepts_connections(port))
        # SIGKILL would leave its shared memory behind.
        pgpool = self.servers.processes["pgpool"]
        self.servers.callback(pgpool.wait, servers.START_TIMEOUT)
        self.servers.callback(pgpool.send_signal, signal.SIGINT)
        return with_port(primary, port)

    def close(self) -> None:
        self.sql.close()
        self.servers.close()
