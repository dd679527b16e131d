"""Lets the clients' tests import the production setup of tests/testbed."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))

from testbed.production import *  # noqa: F403
