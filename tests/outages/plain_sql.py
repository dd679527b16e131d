"""The control, which shows the outage without fencegate: plain_sql.py PORT ...

It inserts into an unprotected table on each server that accepts writes, until the file `stop` exists.
It prints the time of each commit.
"""

import os
import sys
import time
from contextlib import suppress
from threading import Thread

import psycopg


def write(port: str) -> None:
    url = f"postgres://postgres@127.0.0.1:{port}/app?connect_timeout=2&target_session_attrs=read-write"
    while True:
        with suppress(psycopg.Error), psycopg.connect(url, autocommit=True) as connection:
            while True:
                connection.execute("insert into plain values (1)")
                os.write(1, f"{time.time()}\n".encode())
                time.sleep(0.02)
        time.sleep(0.05)


if __name__ == "__main__":
    for port in sys.argv[1:]:
        Thread(target=write, args=[port], daemon=True).start()
    while not os.path.exists("stop"):
        time.sleep(0.2)
