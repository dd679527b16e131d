"""A network link that can be slow or cut: relay.py PORT:TARGET ..., with ports on loopback.

It is a process of its own, like the servers, so that a busy test does not slow it down.
A signal sets its state.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from asyncio import StreamReader, StreamWriter
from contextlib import closing, suppress
from functools import partial

NORMAL = signal.SIGHUP
# Data takes `DELAY` seconds in each direction.
SLOW = signal.SIGUSR1
# No byte and no close passes.
CUT = signal.SIGUSR2
DELAY = 0.6


class Relay:
    def __init__(self) -> None:
        self.connected = asyncio.Event()
        self.set_state(NORMAL)

    def set_state(self, state: signal.Signals) -> None:
        self.delay = DELAY if state == SLOW else 0
        if state == CUT:
            self.connected.clear()
        else:
            self.connected.set()

    async def serve(self, target: int, requests: StreamReader, client: StreamWriter) -> None:
        with suppress(OSError), closing(client):
            if not self.connected.is_set():
                # Otherwise the server would get all attempts of the whole outage at once.
                await self.connected.wait()
                return
            responses, server = await asyncio.open_connection("127.0.0.1", target)
            await asyncio.gather(self.copy(requests, server), self.copy(responses, client))

    async def copy(self, source: StreamReader, sink: StreamWriter) -> None:
        # The queue keeps the delays of consecutive chunks from adding up.
        chunks: asyncio.Queue[tuple[float, bytes] | None] = asyncio.Queue()

        async def receive() -> None:
            with suppress(OSError):
                while data := await source.read(65536):
                    chunks.put_nowait((time.monotonic() + self.delay, data))
            chunks.put_nowait(None)

        async def send() -> None:
            while chunk := await chunks.get():
                due, data = chunk
                await asyncio.sleep(due - time.monotonic())
                await self.connected.wait()
                sink.write(data)
            await self.connected.wait()
            sink.close()

        await asyncio.gather(receive(), send())


async def main() -> None:
    relay = Relay()
    for state in (NORMAL, SLOW, CUT):
        asyncio.get_running_loop().add_signal_handler(state, relay.set_state, state)
    for pair in sys.argv[1:]:
        port, target = map(int, pair.split(":"))
        await asyncio.start_server(partial(relay.serve, target), "127.0.0.1", port)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
