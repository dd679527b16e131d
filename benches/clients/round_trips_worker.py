"""The Python worker of round_trips.py, which describes its orders."""

import asyncio
import os
import sys
import uuid
from contextlib import AsyncExitStack, ExitStack
from typing import Any

from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine

import fencegate

DRIVER = sys.argv[1]
URL = os.environ["DATABASE_URL"].replace("postgres:", f"postgresql+{DRIVER}:")
UPDATE = "update counter set n = n + 1 where id = 1"
FOR_POOLERS: dict[str, dict[str, Any]] = {
    "psycopg": {"prepare_threshold": None},
    "psycopg2": {},
    "asyncpg": {"statement_cache_size": 0},
}
SETTINGS = FOR_POOLERS[DRIVER] if os.environ.get("POOLED") else {}


def serve_blocking() -> None:
    engine = create_engine(URL, connect_args=SETTINGS)
    locks = fencegate.Client(engine)
    with engine.connect() as pooled, ExitStack() as blocks:
        connection: Any = pooled.connection.driver_connection
        for order in map(str.strip, sys.stdin):
            if order == "lock":
                blocks.enter_context(locks.lock(uuid.uuid4().hex, ttl=600))
            else:
                connection.autocommit = order == "statement"
                connection.cursor().execute(UPDATE)
                connection.commit()
            print("done", flush=True)


async def serve_asyncpg() -> None:
    names = {"prepared_statement_name_func": lambda: f"bench_{uuid.uuid4().hex}"}
    engine = create_async_engine(URL, connect_args=SETTINGS | names)
    locks = fencegate.Client(engine)
    async with engine.connect() as pooled, AsyncExitStack() as blocks:
        connection: Any = (await pooled.get_raw_connection()).driver_connection
        for order in map(str.strip, sys.stdin):
            if order == "lock":
                blocks.enter_context(locks.lock(uuid.uuid4().hex, ttl=600))
            elif order == "statement":
                await connection.execute(UPDATE)
            else:
                async with connection.transaction():
                    await connection.execute(UPDATE)
            print("done", flush=True)
    await engine.dispose()


if __name__ == "__main__":
    if DRIVER == "asyncpg":
        asyncio.run(serve_asyncpg())
    else:
        serve_blocking()
