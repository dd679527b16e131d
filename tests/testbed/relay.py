"""A network link that can be slow or cut."""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from queue import SimpleQueue
from threading import Event, Thread

from .servers import Servers


class Relay:
    """Forwards TCP connections to ports on loopback."""

    def __init__(self, servers: Servers) -> None:
        self.servers = servers
        # The seconds that data takes in each direction.
        self.delay = 0.0
        # While this is clear, no byte and no close passes.
        self.connected = Event()
        self.connected.set()

    def forward(self, target: int) -> int:
        """Returns a new port that leads to this one."""
        port = self.servers.free_port()
        listener = self.servers.enter_context(socket.create_server(("127.0.0.1", port)))
        Thread(target=self._accept, args=[listener, target], daemon=True).start()
        return port

    def _accept(self, listener: socket.socket, target: int) -> None:
        with suppress(OSError):
            while True:
                Thread(target=self._serve, args=[listener.accept()[0], target], daemon=True).start()

    def _serve(self, client: socket.socket, target: int) -> None:
        if not self.connected.is_set():
            # Otherwise the server would get all attempts of the whole outage at once.
            self.connected.wait()
            client.close()
            return
        with suppress(OSError), client, socket.create_connection(("127.0.0.1", target)) as server:
            responses = Thread(target=self._copy, args=[server, client], daemon=True)
            responses.start()
            self._copy(client, server)
            responses.join()

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        # The queue keeps the delays of consecutive chunks from adding up.
        chunks: SimpleQueue[tuple[float, bytes] | None] = SimpleQueue()

        def receive() -> None:
            with suppress(OSError):
                while data := source.recv(65536):
                    chunks.put((time.monotonic() + self.delay, data))
            chunks.put(None)

        Thread(target=receive, daemon=True).start()
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for due, data in iter(chunks.get, None):
                time.sleep(max(0, due - time.monotonic()))
                self.connected.wait()
                sink.sendall(data)
            self.connected.wait()
            sink.shutdown(socket.SHUT_RDWR)
