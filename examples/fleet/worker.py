#!/usr/bin/env python3
"""A worker that bills its share of the tenants. Start as many as you like: run.py starts two.

DATABASE_URL=postgres://... ./worker.py NAME
"""

import logging
import os
import signal
import sys
import threading

import psycopg

import fencegate

URL, NAME = os.environ["DATABASE_URL"], sys.argv[1]


def tenants() -> list[str]:
    with psycopg.connect(URL) as connection:
        return [name for (name,) in connection.execute("select name from example_tenant")]


def bill(lease: fencegate.Lease) -> None:
    """Reads a tenant's last invoice, and later stores the next one. Only the fence keeps it from doubling."""
    with psycopg.connect(URL, autocommit=True) as connection:
        while not lease.lost:
            query = "select invoices from example_tenant where name = %s"
            [(invoices,)] = connection.execute(query, [lease.name])
            lease.wait(0.5)  # Your work.
            with connection.transaction():
                lease.enter(connection)
                update = "update example_tenant set invoices = %s, billed_by = %s where name = %s"
                connection.execute(update, [invoices + 1, NAME, lease.name])


logging.basicConfig(format=f"{NAME}: %(message)s")
stop = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())
fencegate.Client(URL).share("example-billing", tenants, bill, ttl=3, label=NAME, stop=stop)
