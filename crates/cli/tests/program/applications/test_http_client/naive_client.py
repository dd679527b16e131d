"""A client that makes the usual mistakes: a short timeout, no nonce, no repetition, and no look at the clock."""

import json
import os
import time
import urllib.request

FENCE = os.environ["FENCEGATE_GATEWAY"] + "/v1/fences/" + os.environ["FENCE"]
TTL = float(os.environ["TTL"])


def send(method, path, body=None, **headers):
    request = urllib.request.Request(FENCE + path, body, headers, method=method)
    return urllib.request.urlopen(request, timeout=3 * TTL).read()


wanted = json.dumps({"ttl": TTL, "wait": 60}).encode()
token = {"Fencing-Token": json.loads(send("POST", "/lease", wanted))["token"]}
for turn in range(10):
    for method, path, body in [("PUT", "/records/k", b"now"), ("PUT", "/lease", None)]:
        if path == "/records/k" or turn in (3, 7):
            try:
                send(method, path, body, **token)
            except OSError as error:
                print(error)
    time.sleep(TTL / 5)
send("DELETE", "/lease", **token)
