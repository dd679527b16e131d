"""A proxy in front of Postgres that counts round trips, for tests and benchmarks of the clients."""

from __future__ import annotations

import select
import socket
import threading
import urllib.parse
from contextlib import suppress

# A request is complete if nothing follows it within this time: drivers write a pipeline piece by piece.
REQUEST_GAP = 0.005


class TripCounter:
    """Counts the requests after which a client waits for the server."""

    def __init__(self, url: str) -> None:
        address = urllib.parse.urlsplit(url)
        self._server = address.hostname or "", address.port or 5432
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = url.replace(f":{address.port}", f":{self._listener.getsockname()[1]}")
        self.trips = 0

    def __enter__(self) -> TripCounter:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._forward, args=self._listener.accept()[:1], daemon=True).start()

    def _forward(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection(self._server) as server:
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            is_waiting = False
            while True:
                # As over a slow network, the client has sent all that it can before a response arrives.
                is_request = client in select.select([client, server], [], [])[0]
                data = (client if is_request else server).recv(65536)
                if not data:
                    return
                if is_request:
                    is_waiting = True
                    server.sendall(data)
                    select.select([client], [], [], REQUEST_GAP)
                else:
                    self.trips += is_waiting
                    is_waiting = False
                    client.sendall(data)
