"""The guard works beside the usual tracers. They see the application's statements, and never a token."""

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.parametrize("order", ["before", "after"])
@pytest.mark.parametrize("tracer", ["OpenTelemetry", "Datadog", "Elastic"])
def test_tracer_that_is_loaded_before_or_after_the_guard(tracer, order):
    command = [sys.executable, Path(__file__).with_name("traced_program.py"), tracer, order]
    results = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert len(results) == 8
    for name, seen in results.items():
        assert (seen["value"], seen["shows_token"]) == (4, False), name
        assert any(text.startswith("update traced") for text in seen["plain"]), name
        held = seen["held"]
        if name.startswith("asyncpg") and tracer != "OpenTelemetry":
            # These two trace below asyncpg's public methods, where the guard's statements pass, too.
            held = [text for text in held if text not in ("begin", "commit") and "fencegate." not in text]
        assert held == seen["plain"], name
