"""The program that tools/test-http-client asks for, with TABLE. `make test-http-client` runs it."""

import os
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
import fencegate

gateway, fence, ttl = os.environ["FENCEGATE_GATEWAY"], os.environ["FENCE"], float(os.environ["TTL"])

try:
    with fencegate.Client(gateway=gateway).lock(fence, ttl=ttl, wait=60) as lease:
        end, step = time.monotonic() + 2 * ttl, 0
        while time.monotonic() < end and not lease.wait(0.5):
            step += 1
            lease.table(os.environ["TABLE"]).insert({"step": step})
except fencegate.Error as error:
    sys.exit(f"{fence}: {error}")
