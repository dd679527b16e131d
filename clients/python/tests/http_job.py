"""The program that tests/run/http-client asks for, with TABLE. `make test-http-client` runs it."""

import os
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
import fencegate

gateway, fence, ttl = os.environ["FENCEGATE_GATEWAY"], os.environ["FENCE"], float(os.environ["TTL"])


def work(lease: fencegate.Lease) -> None:
    end, step = time.monotonic() + 2 * ttl, 0
    while time.monotonic() < end and not lease.wait(0.5):
        step += 1
        lease.table(os.environ["TABLE"]).insert({"step": step})


try:
    locks = fencegate.Client(gateway=gateway)
    if "ONCE_FOR" in os.environ:
        locks.once_for(fence, os.environ["ONCE_FOR"], work, ttl=ttl)
    else:
        with locks.lock(fence, ttl=ttl, wait=60) as held:
            work(held)
except fencegate.Error as error:
    sys.exit(f"{fence}: {error}")
