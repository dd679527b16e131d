import asyncio

from .._lease.lease import Lease


class Watch:
    """Cancels the present task when its lease is lost, as asyncio.timeout does after its time."""

    def __init__(self, lease: Lease, ttl: float) -> None:
        self._interval = min(0.25, ttl / 10)
        self._lease, self._task, self._has_cancelled = lease, asyncio.current_task(), False
        self._earlier_cancellations = self._task.cancelling() if self._task else 0
        self._look_later()

    def _look_later(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._interval, self._look)

    def _look(self) -> None:
        if self._lease.lost and not self._lease._awaits_end_of_job() and self._task:
            self._has_cancelled = True
            self._task.cancel()
        else:
            self._look_later()

    def stop(self) -> None:
        self._timer.cancel()

    def end(self) -> bool:
        """Returns whether the task was cancelled for this reason, and for no other."""
        self.stop()
        if not self._task or not self._has_cancelled:
            return False
        return self._task.uncancel() <= self._earlier_cancellations
