"""The network between one process and its servers: TCP relays that count round trips, and fail on command.

A test uses `Network` in its own process, or starts this file, so that a busy test does not slow the relays:

    network.py PORT:TARGET...

The ports are on loopback. The signals `NORMAL`, `SLOW` and `CUT` set the state of that process.
"""

import math
import select
import signal
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit

# A request is complete if nothing follows it within this time: drivers write a pipeline piece by piece.
REQUEST_GAP = 0.005

NORMAL = signal.SIGHUP
SLOW = signal.SIGUSR1
CUT = signal.SIGUSR2
SLOW_LATENCY = 0.6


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
        # The seconds that data takes in each direction.
        self.latency = 0.0
        # While this is clear, no byte and no close passes. Open connections continue afterwards.
        self.is_flowing = threading.Event()
        self.is_flowing.set()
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
        target = urlsplit(url).port
        assert target, "the URL must have a port"
        return url.replace(f":{target}", f":{self.listen(0, target)}")

    def listen(self, port: int, target: int) -> int:
        """Relays a port to the target port. Returns the port, which is a free one in place of 0."""
        listener = socket.create_server(("127.0.0.1", port))
        self.listeners.append(listener)
        threading.Thread(target=self.accept, args=[listener, target], daemon=True).start()
        return int(listener.getsockname()[1])

    def accept(self, listener: socket.socket, port: int) -> None:
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                self.accepted += 1
                threading.Thread(target=self.serve, args=[client, port], daemon=True).start()

    def serve(self, client: socket.socket, port: int) -> None:
        if not self.is_flowing.is_set():
            # Otherwise the server would get all attempts of the whole outage at once.
            self.is_flowing.wait()
            client.close()
            return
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
        for is_request, data in self.arrivals(client, server):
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

    def arrivals(self, client: socket.socket, server: socket.socket) -> Iterator[tuple[bool, bytes]]:
        """Yields each chunk after the latency, with whether it is a request. An empty chunk is a close."""
        open_ends = [client, server]
        # The queue keeps the latencies of consecutive chunks from adding up.
        in_flight: deque[tuple[float, bool, bytes]] = deque()
        while True:
            timeout = in_flight[0][0] - time.monotonic() if in_flight else None
            if timeout is not None and timeout <= 0:
                self.is_flowing.wait()
                yield in_flight.popleft()[1:]
            elif readable := select.select(open_ends, [], [], timeout)[0]:
                # As over a slow network, the client has sent all that it can before a response arrives.
                source, data = client if client in readable else server, b""
                with suppress(OSError):
                    data = source.recv(65536)
                if not data:
                    open_ends.remove(source)
                in_flight.append((time.monotonic() + self.latency, source is client, data))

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


def main() -> None:
    states = {NORMAL, SLOW, CUT}
    # Before any thread starts, so that only `sigwait` receives them.
    signal.pthread_sigmask(signal.SIG_BLOCK, states)
    network = Network()
    for pair in sys.argv[1:]:
        network.listen(*map(int, pair.split(":")))
    while True:
        state = signal.sigwait(states)
        network.latency = SLOW_LATENCY if state == SLOW else 0
        if state == CUT:
            network.is_flowing.clear()
        else:
            network.is_flowing.set()


if __name__ == "__main__":
    main()
