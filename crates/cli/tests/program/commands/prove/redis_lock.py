"""Runs a command under redis-py's Lock, which lasts for two seconds. Arguments: the port of Redis, and the command."""

import subprocess
import sys

import redis

with redis.Redis(port=int(sys.argv[1])).lock("account", timeout=2):
    subprocess.run(sys.argv[2:], check=True)
