"""The network between one process and its servers: proxies that count round trips, and fail on command."""

from __future__ import annotations

import math
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit

# A request is complete if nothing follows it within this time: drivers write a pipeline piece by piece.
REQUEST_GAP = 0.005


def fatal_error(sqlstate: str) -> bytes:
    """The message with which a pooler ends a connection whose server it has lost."""
    fields = f"SFATAL\0VFATAL\0C{sqlstate}\0Munable to read data from the server\0\0".encode()
    return b"E" + (len(fields) + 4).to_bytes(4, "big") + fields


class Network:
    def __init__(self, *, counts_trips: bool = False) -> None:
        self.counts_trips = counts_trips
        # The requests after which a client has waited for its server.
        self.trips = 0
        self.accepted = 0
        self.listeners: list[socket.socket] = []
        # The client's end of each open connection, and the port of its server.
        self.connections: dict[socket.socket, int] = {}
        # Connections that lose all data, as behind a NAT that has forgotten them.
        self.silent: set[socket.socket] = set()
        # Until this time, each new connection is closed at once.
        self.down_until = 0.0
        # The port to which new connections lead in place of their server's.
        self.diversion: int | None = None
        # Called before an answer of a server is passed on. True closes its connection instead.
        self.loses_answer: Callable[[], bool] = lambda: False
        # The same for the answer to the next request with this text.
        self.loses_answer_to: bytes | None = None
        # The connection that has the next request with this text goes silent.
        self.goes_silent_at: bytes | None = None
        # What the client gets in place of that answer.
        self.replacement = b""

    def __enter__(self) -> Network:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def proxy(self, url: str) -> str:
        """Returns the URL that leads to the same server through this network."""
        address = urlsplit(url)
        listener = socket.create_server(("127.0.0.1", 0))
        self.listeners.append(listener)
        threading.Thread(target=self.accept, args=[listener, address.port], daemon=True).start()
        return url.replace(f":{address.port}", f":{listener.getsockname()[1]}")

    def accept(self, listener: socket.socket, port: int) -> None:
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                self.accepted += 1
                threading.Thread(target=self.serve, args=[client, port], daemon=True).start()

    def serve(self, client: socket.socket, port: int) -> None:
        self.connections[client] = port
        address = ("127.0.0.1", self.diversion or port)
        with client, suppress(OSError), socket.create_connection(address) as server:
            if time.monotonic() >= self.down_until:
                self.forward(client, server)
            while client in self.silent and client.recv(65536):
                pass
        del self.connections[client]

    def forward(self, client: socket.socket, server: socket.socket) -> None:
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        is_waiting = loses_answer = False
        while True:
            # As over a slow network, the client has sent all that it can before a response arrives.
            is_request = client in select.select([client, server], [], [])[0]
            data = (client if is_request else server).recv(65536)
            if is_request and self.goes_silent_at and self.goes_silent_at in data:
                self.goes_silent_at = None
                self.silent.add(client)
            if not data or client in self.silent:
                return
            if is_request:
                if self.loses_answer_to and self.loses_answer_to in data:
                    loses_answer, self.loses_answer_to = True, None
                server.sendall(data)
                if self.counts_trips:
                    select.select([client], [], [], REQUEST_GAP)
            elif loses_answer or self.loses_answer():
                client.sendall(self.replacement)
                return
            else:
                self.trips += is_waiting
                client.sendall(data)
            is_waiting = is_request

    def go_down(self, seconds: float = math.inf) -> None:
        self.down_until = time.monotonic() + seconds
        for client in list(self.connections):
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def divert(self, port: int, seconds: float) -> None:
        """Puts another server at the address for a while. Both changes close the open connections."""

        def route_to(port: int | None) -> None:
            self.diversion = port
            self.go_down(0)

        route_to(port)
        threading.Timer(seconds, route_to, [None]).start()

    def come_back(self) -> None:
        self.down_until = 0

    def silence(self) -> None:
        self.silent.update(list(self.connections))

    @contextmanager
    def cut_off(self) -> Iterator[None]:
        """The open connections go silent for good, and new ones fail until the end of the block."""
        self.down_until = math.inf
        self.silence()
        yield
        self.come_back()

    def close(self) -> None:
        for listener in self.listeners:
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)  # Ends the thread that waits in `accept`.
            listener.close()
