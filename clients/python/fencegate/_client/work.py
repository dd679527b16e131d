"""The function that a job or a leader runs."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import TypeVar

from .._lease.lease import Lease

Result = TypeVar("Result")


def taking_lease(work: Callable[..., Result]) -> Callable[[Lease], Result]:
    """Work gets the lease if it has a parameter without a default."""
    if not callable(work):
        raise TypeError(f"work must be a function, not {type(work).__name__}")
    try:
        parameters = inspect.signature(work).parameters.values()
    except ValueError:  # Some built-in functions have no signature.
        return lambda _: work()
    named = (each for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD))
    return work if any(each.default is each.empty for each in named) else lambda _: work()


def finished(result: Result) -> Result:
    if inspect.iscoroutine(result) or inspect.isgenerator(result):
        result.close()
        raise TypeError("the work would run after the lock: pass a plain function, or an `async def` itself")
    return result
