"""A streaming standby of the test's database."""

from __future__ import annotations

import os
import sys
import threading
from pathlib import Path
from urllib.parse import urlsplit

from psql import Psql

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
from servers import Servers

# The checkpoint of one base backup can remove the WAL that another one still needs.
ONE_BACKUP = threading.Lock()


class Standby:
    def __init__(self) -> None:
        self.servers = Servers()
        with ONE_BACKUP:
            self.port = self.servers.standby(os.environ["DATABASE_URL"])
        self.sql = Psql(self.url_like(os.environ["DATABASE_URL"]))

    def url_like(self, primary: str) -> str:
        """Returns the standby's URL, with the login and the database of a URL of the primary."""
        return primary.replace(f":{urlsplit(primary).port}/", f":{self.port}/")

    def close(self) -> None:
        self.sql.close()
        self.servers.close()
