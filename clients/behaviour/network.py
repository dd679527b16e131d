"""The network between one process and its servers: proxies that fail on command."""

from __future__ import annotations

import math
import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from urllib.parse import urlsplit


def fatal_error(sqlstate: str) -> bytes:
    """The message with which a pooler ends a connection whose server it has lost."""
    fields = f"SFATAL\0VFATAL\0C{sqlstate}\0Munable to read data from the server\0\0".encode()
    return b"E" + (len(fields) + 4).to_bytes(4, "big") + fields


class Network:
    def __init__(self) -> None:
        self.listeners: list[socket.socket] = []
        # The client's end of each open connection, and the port of its server.
        self.connections: dict[socket.socket, int] = {}
        # Connections that lose all data, as behind a NAT that has forgotten them.
        self.silent: set[socket.socket] = set()
        # Until this time, each new connection is closed at once.
        self.down_until = 0.0
        # Called before an answer of a server is passed on. True closes its connection instead.
        self.loses_answer: Callable[[], bool] = lambda: False
        # What the client gets in place of that answer.
        self.replacement = b""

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
                threading.Thread(target=self.serve, args=[client, port], daemon=True).start()

    def serve(self, client: socket.socket, port: int) -> None:
        self.connections[client] = port
        with client, suppress(OSError), socket.create_connection(("127.0.0.1", port)) as server:
            if time.monotonic() >= self.down_until:
                self.forward(client, server)
            while client in self.silent and client.recv(65536):
                pass
        del self.connections[client]

    def forward(self, client: socket.socket, server: socket.socket) -> None:
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while True:
            for source in select.select([client, server], [], [])[0]:
                data = source.recv(65536)
                if not data or client in self.silent:
                    return
                if source is server and self.loses_answer():
                    client.sendall(self.replacement)
                    return
                (client if source is server else server).sendall(data)

    def go_down(self, seconds: float = math.inf) -> None:
        self.down_until = time.monotonic() + seconds
        for client in list(self.connections):
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        for listener in self.listeners:
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)  # Ends the thread that waits in `accept`.
            listener.close()
