"""A Postgres server with an extension that has to be installed already."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import psycopg

from servers import Servers

Connection = psycopg.Connection[tuple[Any, ...]]

MISSING = """This Postgres lacks the extension {}. Install its package from its maker's repository, and
name the folder with the programs of that Postgres in FENCEGATE_TEST_POSTGRES."""


class Node:
    def __init__(self, servers: Servers, extension: str, *lines: str) -> None:
        self.servers, self.port = servers, servers.free_port()
        self.url = f"postgres://postgres@127.0.0.1:{self.port}/postgres"
        self.data = servers.folder / str(self.port)
        preload = f"shared_preload_libraries = {extension}"
        self.pg_ctl = servers.create_postgres(self.data, self.port, preload, *lines)
        if subprocess.run(self.control("start"), cwd=servers.folder, capture_output=True).returncode:
            log = Path(f"{self.data}.log").read_text()
            sys.exit(MISSING.format(extension) if f'could not access file "{extension}"' in log else log)
        self.sql(f"create extension {extension}")

    def control(self, action: str) -> list[str]:
        return [*self.pg_ctl, action]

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
