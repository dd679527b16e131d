"""Checks the options of a lock."""

import datetime
import math
import numbers
from collections.abc import Mapping

from .._errors import warn_once
from .._service.waiter import Options

Seconds = float | datetime.timedelta
ScheduledTime = datetime.date | str | float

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
            raise ValueError(f"limit must be a whole number from 1 to {MAX_LIMIT}, not {limit!r}")
    if wait is True:
        warn_once("wait=True waits for only one second: pass a number of seconds, or None to wait forever")
    return Options(
        ttl=positive_seconds("ttl", ttl),
        wait=math.inf if wait is None else _seconds("wait", wait),
        label=None if label is None else str(label),
        limit=limit,
        once=None if once is None else positive_seconds("once", once),
        max_hold=math.inf if max_hold is None else positive_seconds("max_hold", max_hold),
    )


def require_job_options(method: str, options: Mapping[str, object], *others: str) -> None:
    known = (*others, "ttl", "label")
    for option in options.keys() - {*known, "max_hold"}:
        raise TypeError(f"{method} has no option {option!r}, only {', '.join(known)} and max_hold")


def scheduled_time_text(time: object) -> str:
    """Only writes the time down. The server reads it, and refuses one that is ambiguous."""
    if isinstance(time, str):
        if not time.strip().isprintable():
            raise ValueError(f"a scheduled time must not contain control characters: {time!r}")
        return time
    if isinstance(time, datetime.date):
        return time.isoformat()
    if isinstance(time, numbers.Real) and not isinstance(time, bool):
        # Without the sign, some seconds of 2034 would look like a date and an hour.
        sign = "@" if float(time) >= 1e9 else ""
        return f"{sign}{float(time):f}".removesuffix(".000000")
    raise TypeError(
        f"the scheduled time must be a date, a datetime, a string, or seconds since 1970, not {time!r}"
    )


def _seconds(argument: str, duration: Seconds) -> float:
    try:
        seconds = duration.total_seconds() if isinstance(duration, datetime.timedelta) else float(duration)
    except (TypeError, ValueError) as error:
        raise type(error)(
            f"{argument} must be a number of seconds or a timedelta, not {duration!r}"
        ) from None
    if math.isnan(seconds):
        raise ValueError(f"{argument} must be a number of seconds or a timedelta, not {duration!r}")
    return seconds


def positive_seconds(argument: str, duration: Seconds) -> float:
    seconds = _seconds(argument, duration)
    if not 0 < seconds < math.inf:
        raise ValueError(f"{argument} has to be above zero and finite, not {duration!r}")
    return seconds


def require_name(name: object) -> None:
    if not isinstance(name, str):
        raise TypeError(f"the name of a lock must be a string, not {name!r}")
    if "\0" in name:
        raise ValueError(f"the name of a lock must not contain control characters: {name!r}")
