"""Checks the options of a lock."""

from __future__ import annotations

import datetime
import math
from collections.abc import Mapping

from .._service.service import Options

Seconds = float | datetime.timedelta

MAX_LIMIT = 1000


def lock_options(
    ttl: Seconds,
    wait: Seconds | None,
    label: object,
    limit: int | None,
    once: Seconds | None,
    max_hold: Seconds | None,
) -> Options:
    if limit is not None:
        if isinstance(limit, bool) or not isinstance(limit, int) or not 1 <= limit <= MAX_LIMIT:
            raise ValueError(f"limit is a whole number from 1 to {MAX_LIMIT}, not {limit!r}")
    return Options(
        ttl=positive_seconds("ttl", ttl),
        wait=math.inf if wait is None else _seconds("wait", wait),
        label=None if label is None else str(label),
        limit=limit,
        once=None if once is None else positive_seconds("once", once),
        max_hold=math.inf if max_hold is None else positive_seconds("max_hold", max_hold),
    )


def require_job_options(method: str, options: Mapping[str, object]) -> None:
    for option in options.keys() - {"ttl", "label", "max_hold"}:
        raise TypeError(f"{method} has no option {option!r}, only ttl, label and max_hold")


def _seconds(argument: str, duration: Seconds) -> float:
    try:
        seconds = duration.total_seconds() if isinstance(duration, datetime.timedelta) else float(duration)
    except (TypeError, ValueError) as error:
        raise type(error)(f"{argument} is a number of seconds or a timedelta, not {duration!r}") from None
    if math.isnan(seconds):
        raise ValueError(f"{argument} is a number of seconds or a timedelta, not {duration!r}")
    return seconds


def positive_seconds(argument: str, duration: Seconds) -> float:
    seconds = _seconds(argument, duration)
    if not 0 < seconds < math.inf:
        raise ValueError(f"{argument} has to be above zero and finite, not {duration!r}")
    return seconds
