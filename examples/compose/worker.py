"""A worker of docker-compose.yml. It has no database driver and no password, only the gateway's URL."""

import os
import signal
import sys
import time
from decimal import Decimal

import fencegate

NAME = os.environ["WORKER"]


def pay_invoices(lease: fencegate.Lease) -> None:
    print(f"{NAME} holds the lock with token {lease.token.number}")
    invoices = lease.table("demo_invoice")
    while True:
        invoices.insert({"amount": Decimal("19.90")})
        for invoice in invoices.list(paid_by="is.null"):
            print(f"{NAME} is paying invoice {invoice['id']}")
            time.sleep(2)  # A worker that is paused here wakes up, and sends its write with a stale token.
            invoices.patch(invoice["id"], {"paid_by": NAME})


signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # An exit releases the lock.
locks = fencegate.Client(gateway=os.environ["FENCEGATE_GATEWAY"])
# After a refused write, `lead` logs the reason, and waits for the lock again.
locks.lead("demo", pay_invoices, ttl=5, label=NAME)
