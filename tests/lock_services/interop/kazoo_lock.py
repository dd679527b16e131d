"""Locks with kazoo's Lock. Reads commands line by line: `acquire PATH SECONDS_TO_WAIT`, `release`, `sequence`."""

import sys

from kazoo.client import KazooClient
from kazoo.exceptions import LockTimeout, NoNodeError


def acquire(path, wait):
    """Returns the lock, or None if it is busy."""
    while True:
        # Without the pattern it would ignore the znodes of other libraries.
        lock = client.Lock(path, "kazoo", extra_lock_patterns=["-lock-"])
        try:
            return lock if lock.acquire(blocking=wait > 0, timeout=wait or None) else None
        except LockTimeout:
            return None
        except NoNodeError:
            # ZooKeeper deleted the empty queue after kazoo had seen it. A new Lock creates it again.
            continue


# Curator's session timeout. With kazoo's 10 seconds, a busy machine can end the session.
client = KazooClient(hosts=sys.argv[1], timeout=60)
client.start(timeout=60)
lock = None
for line in sys.stdin:
    command, *arguments = line.split()
    if command == "acquire":
        lock = acquire(arguments[0], float(arguments[1]))
        answer = "acquired" if lock else "busy"
    elif command == "sequence":
        answer = str(client.exists(lock.path + "/" + lock.node).czxid)
    else:
        answer = "released" if lock.release() else "not owned"
    print(answer, flush=True)
