"""Puts a connection of any driver under the guard, or only observes its writes."""

import functools
import gc
import importlib
from types import ModuleType
from typing import Any

from .._drivers import unsupported_driver, unwrap
from .guard import GuardedStore, Session, needs_guard, sessions


def guard_connection(connection: Any, store: GuardedStore) -> None:
    """Guards all later statements on a connection of a driver."""
    connection = unwrap(connection)
    if driver := _driver(connection.__class__):
        driver.hook(connection)
        if connection not in sessions:
            sessions.setdefault(connection, Session(store, driver.new_mutex(connection)))
        elif store.requires_lease:  # The engines of `execution_options` share one pool.
            sessions[connection].store = store
    elif needs_guard(store):
        raise unsupported_driver(type(connection).__module__)


def observe_connection(connection: Any) -> None:
    """Lets the client see the later writes on a connection, without guarding them."""
    if driver := _driver(connection.__class__):
        driver.observe(connection)


@functools.lru_cache
def _driver(kind: type) -> ModuleType | None:
    """Imports the file for this class of connections, which hooks the guard into the driver."""
    packages = {base.__module__.partition(".")[0] for base in kind.__mro__}
    for driver in packages & {"psycopg", "psycopg2", "asyncpg"}:
        return importlib.import_module(f".{driver}", __package__)
    return None


def instances(kind: type) -> list[Any]:
    """Finds the objects of a class. No library lists the connections that the program has at present."""
    return [referrer for referrer in gc.get_referrers(kind) if type(referrer) is kind]
