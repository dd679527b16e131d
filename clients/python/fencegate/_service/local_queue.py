"""The waiters of one process. For each lock, or set of locks, only the first of them polls the service."""

import threading
import weakref

from .._threads import PerProcess

_queues: PerProcess[weakref.WeakValueDictionary[object, threading.Lock]] = PerProcess(
    weakref.WeakValueDictionary
)


def local_queue(key: object) -> threading.Lock:
    """Returns the mutex that the first waiter holds. It exists for as long as a waiter has it."""
    return _queues.get().setdefault(key, threading.Lock())
