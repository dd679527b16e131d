"""SQLAlchemy: `fencegate.Client(engine)` guards the connections of the engine's pool."""

from ._client.sqlalchemy import GuardedEngine, guard_engine

__all__ = ["GuardedEngine", "guard_engine"]
