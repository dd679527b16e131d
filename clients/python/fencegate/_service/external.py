"""The token for an external lock: one that the application holds in another service, such as Redis."""

from __future__ import annotations

import math
import uuid
from collections.abc import Callable

from .._connection.connection import REQUEST_TIMEOUT, Parameters
from .._drivers import Secret
from .._lease.errors import LeaseLost
from .._lease.token import Token
from . import takeovers
from .postgres import Postgres
from .refusals import default_label
from .service import OwnGrant

_STATE = "select number::text, server_run, generation::text from fencegate.fence_state({fence})"
_TAKE = """
    select fencegate.take({fence}, {number}::bigint, {over}::bigint, {run}, {generation}::uuid,
                          label => {label}, nonce => {nonce}::uuid)"""


class ExternalGrant(OwnGrant):
    """It has no ttl: the application renews the external lock."""

    service: Postgres

    def __init__(self, service: Postgres, fence: str, token: str, renew: Callable[[], object] | None) -> None:
        super().__init__(service, [fence], [Token(token)], math.inf, math.inf)
        self._renew = renew

    def renewal_time(self) -> float:
        """It is only polled, and released at the exit."""
        return math.inf

    def refresh(self) -> None:
        if not self.may_be_lost():
            takeovers.poll(self.service.database, [self], REQUEST_TIMEOUT, in_background=False)

    def renew_after_restart(self) -> bool:
        """Without `renew`, the client cannot tell whether the application still has the external lock."""
        if self._renew is None:
            return False
        try:
            self._renew()
        except Exception:
            return False  # That lock is lost, and `enter` says that the token was not renewed.
        return super().renew_after_restart()


def prepare_take(service: Postgres, fence: str, number: int | None, caller: object) -> Parameters:
    """Reads the fence's state. A `take` with it changes nothing if another client comes in between."""
    releaser = service.releaser.get()
    for last in releaser.hurry([fence], caller):
        releaser.wait_for(last, math.inf)
    with service.database.acquisition_turn():
        current, run, generation = service.database.ask(_STATE, {"fence": fence})
    if number is not None and number <= int(current):
        raise LeaseLost(
            f'the lock "{fence}" has the number {number}, but its fence has had {current}: '
            "acquire the lock again. If its service has lost count, pass only `renew`",
            fences=(fence,),
        )
    numbers = {"number": str(number), "over": None} if number else {"number": None, "over": current}
    state = {"run": run, "generation": generation, "nonce": Secret(uuid.uuid4())}
    return {"fence": fence, "label": default_label(), **numbers, **state}


def take(service: Postgres, prepared: Parameters) -> str | None:
    """Returns the token, or None if the fence's state has changed."""
    with service.database.acquisition_turn():
        (token,) = service.database.ask(_TAKE, prepared)
    return Token(token) if token else None
