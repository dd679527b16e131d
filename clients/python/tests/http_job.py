"""The program for `make test-http-client CLIENT="python3 clients/python/tests/http_job.py"`."""

import os
import sys
import time
import urllib.request
from contextlib import suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
import fencegate

gateway, fence, ttl = os.environ["FENCEGATE_GATEWAY"], os.environ["FENCE"], float(os.environ["TTL"])
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
record = f"{gateway}/v1/fences/{fence}/records/progress"

with fencegate.Client(gateway=gateway).lock(fence, ttl=ttl, wait=60) as lease:
    end = time.monotonic() + 2 * ttl
    while time.monotonic() < end and not lease.wait(0.5):
        with suppress(OSError):
            opener.open(urllib.request.Request(record, b"1", lease.headers, method="PUT"), timeout=1).close()
