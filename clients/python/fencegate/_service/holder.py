"""The holder of a lock, as the database or a gateway shows it to other clients."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from .database import Database

_HOLDER = """
    select coalesce(label, ''), number, coalesce(service, ''), date_part('epoch', granted_at),
           date_part('epoch', expires_at - clock_timestamp())
      from fencegate.fences where name = {fence} and held"""


@dataclass(frozen=True)
class Holder:
    """The result of `Client.holder`.

    label: the holder's description of itself.
    number: the number of the holder's token. None if the holder has no token, for example because it holds
        the lock in etcd without fencegate.
    lock_service: the service that granted the lock, such as "postgres" or "etcd".
    granted_at: when the holder got its token. None if it has no token.
    expires_in: the seconds until the lock expires unless it is renewed. None if that is not known.
    """

    label: str
    number: int | None
    lock_service: str
    granted_at: datetime | None
    expires_in: float | None


def query_holder(database: Database, fence: str) -> Holder | None:
    row = database.ask(_HOLDER, {"fence": fence})
    if not row:
        return None
    label, number, service, granted_at, expires_in = row
    granted_at = datetime.fromtimestamp(granted_at, UTC)
    return Holder(label, number, service, granted_at, expires_in and max(expires_in, 0))


def holder_in_status(status: Mapping[str, Any]) -> Holder | None:
    """Reads the response to GET /v1/fences/NAME."""
    if not status["held"]:
        return None
    # The fence's token is an earlier holder's if the lock is that of a program without fencegate.
    is_external = status["holder"] and status["holder"]["external"]
    granted_at = None if is_external else status["granted_at"]
    return Holder(
        status["label"],
        granted_at and int(status["number"]),
        status["lock_service"],
        granted_at and datetime.fromisoformat(granted_at),
        status["expires_in_ms"] and status["expires_in_ms"] / 1000,
    )
