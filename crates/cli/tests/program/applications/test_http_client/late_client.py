"""A client that works for six seconds after its first write, and then writes without checking its lease."""

import json
import os
import time
import urllib.request

FENCE = os.environ["FENCEGATE_GATEWAY"] + "/v1/fences/" + os.environ["FENCE"]

wanted = json.dumps({"ttl": float(os.environ["TTL"])}).encode()
lease = json.load(urllib.request.urlopen(FENCE + "/lease", wanted, timeout=30))
write = urllib.request.Request(FENCE + "/records/k", b"now", {"Fencing-Token": lease["token"]}, method="PUT")
urllib.request.urlopen(write, timeout=30)
time.sleep(6)
urllib.request.urlopen(write, timeout=30)
