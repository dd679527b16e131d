"""Notifications of releases. They only end a waiter's pause early: it polls in any case."""

import hashlib
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from .._errors import logger, message
from .._threads import clock, in_thread
from .connection import REQUEST_TIMEOUT, Connection

# Shorter than the 5 seconds for which `drop database` waits.
IDLE_TIMEOUT = 2.0
PING_INTERVAL = 10.0
RECONNECT_PAUSE = 5.0
# A waiter that listens polls less often. Its place in the queue outlasts the advised pause by 0.5 seconds.
PAUSE_FACTOR, MAX_EXTRA_PAUSE = 5, 0.1


class Listener:
    """One connection that listens while this process waits for locks."""

    def __init__(self, connect: Callable[[], Connection]) -> None:
        self._connect = connect
        self._waiters: dict[str, Callable[[], None]] = {}
        self._running = threading.Lock()
        self._used = clock()
        self._is_listening = False

    @contextmanager
    def subscribed(self, nonce: str, wake: Callable[[], None]) -> Iterator[None]:
        """Subscribe before asking, so that no release is missed in between."""
        key = hashlib.sha256(nonce.encode()).hexdigest()[:16]  # fencegate.wake_key
        self._waiters[key] = wake
        try:
            yield
        finally:
            del self._waiters[key]

    def start(self) -> None:
        """Called before each pause."""
        self._used = clock()
        if self._running.acquire(blocking=False):
            in_thread(self._run, "fencegate listener")

    def stretch(self, pause: float) -> float:
        """Returns how long to pause. The server's advice is for waiters that get no notifications."""
        return min(pause * PAUSE_FACTOR, pause + MAX_EXTRA_PAUSE) if self._is_listening else pause

    def _run(self) -> None:
        try:
            with closing(self._connect()) as connection:
                if not connection.is_direct:
                    return  # A pooler passes no notifications on. The thread is never started again.
                connection.listen("fencegate", self._notify, REQUEST_TIMEOUT)
                self._is_listening, pinged = True, clock()
                self._wake_all()
                while clock() < self._used + IDLE_TIMEOUT or self._waiters:
                    connection.receive(0.5)
                    if clock() > pinged + PING_INTERVAL:
                        connection.ask("select", None, REQUEST_TIMEOUT)
                        pinged = clock()
                        self._wake_all()
                self._is_listening = False
        except Exception as error:
            self._is_listening = False
            logger.info("waiting for locks without notifications: %s", message(error))
            time.sleep(RECONNECT_PAUSE)
        self._running.release()

    def _wake_all(self) -> None:
        """Called after each request: a notification that arrives before its response is not passed on."""
        for wake in self._waiters.copy().values():
            wake()

    def _notify(self, key: str) -> None:
        if wake := self._waiters.get(key):
            wake()
