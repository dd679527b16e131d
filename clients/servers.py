#!/usr/bin/env python3
"""Runs a command with private servers: see --help. It also lets the clients' tests import tests/testbed."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))

from testbed.command import main
from testbed.servers import *  # noqa: F403

if __name__ == "__main__":
    sys.exit(main())
