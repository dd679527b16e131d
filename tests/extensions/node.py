"""A Postgres server with an extension that has to be installed already."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import psycopg

from servers import Servers, as_user, program

Connection = psycopg.Connection[tuple[Any, ...]]

MISSING = """This Postgres lacks the extension {}. Install its package from its maker's repository, and
name the folder with the programs of that Postgres in FENCEGATE_TEST_POSTGRES."""


class Node:
    def __init__(self, servers: Servers, extension: str, *lines: str) -> None:
        self.servers, self.port = servers, servers.free_port()
        self.url = f"postgres://postgres@127.0.0.1:{self.port}/postgres"
        self.data = servers.folder / str(self.port)
        servers.run(as_user([program("initdb"), "-D", str(self.data), "-A", "trust", "-U", "postgres", "-N"]))
        with (self.data / "postgresql.conf").open("a") as settings:
            settings.write(
                f"port = {self.port}\nlisten_addresses = '127.0.0.1'\nunix_socket_directories = ''\n"
                f"shared_preload_libraries = {extension}\n" + "\n".join(lines)
            )
        servers.callback(subprocess.run, self.control("stop"), cwd=servers.folder, capture_output=True)
        if subprocess.run(self.control("start"), cwd=servers.folder, capture_output=True).returncode:
            log = Path(f"{self.data}.log").read_text()
            sys.exit(MISSING.format(extension) if f'could not access file "{extension}"' in log else log)
        self.sql(f"create extension {extension}")

    def control(self, action: str) -> list[str]:
        options = ["-D", str(self.data), "-l", f"{self.data}.log", "-m", "immediate"]
        return as_user([program("pg_ctl"), *options, action])

    def crash(self) -> None:
        self.servers.run(self.control("stop"))

    def start(self) -> None:
        self.servers.run(self.control("start"))

    def connect(self) -> Connection:
        return psycopg.connect(self.url, autocommit=True)

    def sql(self, statement: str, *arguments: object) -> Any:
        """Runs a statement in a session of its own, and returns its first value."""
        with self.connect() as connection:
            cursor = connection.execute(statement.encode(), arguments or None)
            row = cursor.fetchone() if cursor.description else None
            return row and row[0]
