"""Takes the lock `billing` through a gateway, and asks the invoice service to pay an invoice.

python worker.py NAME SERVICE_URL [stall]
"""

import os
import signal
import sys
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import fencegate

name, service, *stall = sys.argv[1:]
# This worker cannot reach the database. It knows a gateway, whose locks are in etcd or ZooKeeper.
locks = fencegate.Client(gateway=os.environ["GATEWAY_URL"])

with locks.lock("billing", ttl=4, label=name) as lease:
    print(f"{name} holds the lock, with token number {lease.token.number}", flush=True)
    if stall:
        # As a suspended virtual machine would: nothing runs, so nothing renews the lease.
        os.kill(os.getpid(), signal.SIGSTOP)
    request = Request(f"{service}/invoices/7/pay?by={name}", method="POST", headers=lease.headers)
    try:
        print(f"{name} pays: {urlopen(request).status}")
    except HTTPError as refusal:
        print(f"{name} pays: {refusal.status} {refusal.read().decode()}")
