"""Requests to one of several gateways, with the standard library alone. No token follows a redirect."""

import functools
import http.client
import json
import math
import os
import socket
import ssl
import threading
import urllib.parse
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from .._drivers import Secret
from .._errors import Error, GatewayError, GatewayUnavailable, NoAnswer, NotSent
from .._threads import clock, native_lock
from .credential import Credential

CONNECT_TIMEOUT = 5.0
MAX_IDLE_CONNECTIONS = 4
# The pause after the handshake of a renewal is so many times as long as that handshake.
HANDSHAKE_PAUSE_FACTOR, MAX_HANDSHAKE_PAUSE = 4, 1.0
# What a proxy responds if the gateway does not. From 520 on, they are Cloudflare's.
PROXY_STATUSES = (502, 503, 504, 520, 521, 522, 523, 524)


class _Body(bytes):
    """The JSON of a request. Tracebacks do not show it, because it may have tokens."""

    @classmethod
    def encode(cls, body: Mapping[str, object] | str) -> _Body:
        # UTF-8 has no lone surrogates. Python escapes them as JSON does.
        return cls(body if isinstance(body, str) else json.dumps(body), "utf-8", "backslashreplace")

    def __repr__(self) -> str:
        return "<hidden>"


class Address(NamedTuple):
    is_https: bool
    host: str
    port: int
    path: str

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{'https' if self.is_https else 'http'}://{host}:{self.port}"


def parse_address(url: str) -> Address:
    """The message of its error leaves the URL out, which may have a password."""
    with suppress(ValueError, AttributeError):
        parts = urllib.parse.urlsplit(url.strip())
        if parts.scheme in ("http", "https") and parts.hostname and "@" not in parts.netloc:
            is_https = parts.scheme == "https"
            return Address(
                is_https, parts.hostname, parts.port or (443 if is_https else 80), parts.path.rstrip("/")
            )
    raise ValueError(
        "this is not the address of a gateway: write https://HOST:PORT, and pass a key as api_key"
    )


def tls_context(trusted: str | os.PathLike[str] | ssl.SSLContext | None) -> ssl.SSLContext:
    if isinstance(trusted, ssl.SSLContext):
        return trusted
    try:
        return ssl.create_default_context(cafile=None if trusted is None else os.fspath(trusted))
    except (OSError, TypeError) as error:
        raise ValueError(f"ssl must be an SSLContext, or a file with certificates in PEM: {error}") from None


@dataclass(repr=False)
class Answer:
    status: int
    # With names in lower case.
    headers: Mapping[str, str]
    content: bytes

    @functools.cached_property
    def body(self) -> dict[str, Any]:
        return _object(self.content)

    @property
    def retry_after(self) -> float | None:
        pause = self.headers.get("retry-after", "")
        return float(pause) if pause.isascii() and pause.isdigit() else None

    @property
    def run_succeeded(self) -> bool | None:
        return {"true": True, "false": False}.get(self.headers.get("run-succeeded", ""))

    @property
    def run_reason(self) -> str | None:
        return self.headers.get("run-reason")

    @property
    def problem(self) -> str:
        """Empty unless the error is a gateway's own. A proxy may send problem details, too."""
        return str(self.body.get("type", "")).partition("urn:fencegate:problem:")[2]

    @property
    def is_retryable(self) -> bool:
        """Without problem details, the answer is a proxy's. Requests for leases are safe to repeat."""
        return self.body.get("retryable") is True or self.status in PROXY_STATUSES

    @property
    def is_from_proxy(self) -> bool:
        return self.status in PROXY_STATUSES and not self.problem

    def error(self) -> GatewayError:
        advice = (
            "a proxy in between may have sent this: see its log" if self.status >= 500 else "check its URL"
        )
        detail = self.body.get("detail") or advice
        kind = GatewayUnavailable if self.is_retryable else GatewayError
        if self.is_from_proxy:
            error = kind(f"a proxy answered {self.status}: the gateway behind it may be down or too slow")
        else:
            error = kind(f"the gateway answered {self.status} {self.problem}".rstrip() + f": {detail}")
        error.status, error.problem, error.details = self.status, self.problem or None, self.body
        error.retry_after = self.retry_after or 0
        return error


class Transport:
    """Keeps a few connections open, and moves on to the next gateway after a failure."""

    def __init__(
        self,
        addresses: Sequence[Address],
        credential: Credential,
        tls: ssl.SSLContext | None,
        *,
        max_idle: int = MAX_IDLE_CONNECTIONS,
        is_per_thread: bool = False,
        on_timeout: Callable[[Address], None] = lambda _: None,
    ) -> None:
        """is_per_thread: a thread reuses only its own connections, as gevent demands of native threads."""
        self._max_idle, self._on_timeout = max_idle, on_timeout
        self._owner: Callable[[], int] = threading.get_native_id if is_per_thread else lambda: 0
        self._addresses, self.credential, self._tls = addresses, credential, tls
        self.gateway_count = len(addresses)
        # When a request was last sent, and no response told whether it was executed.
        self.unanswered_at = -math.inf
        self._place = 0
        # For each gateway: the turn of `connect_in_turn`, and when the pause after the last one ends.
        self._handshakes = [native_lock() for _ in addresses]
        self._next_handshake = [-math.inf for _ in addresses]
        # With the address and the owner of each, from the oldest to the newest.
        self._idle: dict[http.client.HTTPConnection, tuple[Address, int]] = {}
        # The sockets that wait for a response.
        self._busy: dict[socket.socket, Address] = {}

    def request(
        self,
        method: str,
        path: str,
        timeout: float,
        *,
        token: str | None = None,
        body: Mapping[str, object] | str | None = None,
        headers: Mapping[str, str] | None = None,
        credential: Secret | None = None,
        on_send: Callable[[Callable[[], None]], None] | None = None,
    ) -> Answer:
        """Raises NoAnswer if there is none. `on_send` gets a function that ends the wait for the answer."""
        headers = dict(headers or {})
        if body:
            headers["Content-Type"] = "application/json"
        if token:
            headers["Fencing-Token"] = Secret(token)
        route = path.partition("?")[0]
        if "//" in route or "%2F" in route:
            # If a proxy changes this path, the gateway rejects the request instead of using another key.
            headers["Fencegate-Path"] = route
        if key := credential or self.credential.read():
            headers["Authorization"] = Secret(f"Bearer {key}")
        place = self._place
        address, content = self._addresses[place], _Body.encode(body) if body else None
        try:
            answer = self._send(address, (method, address.path + path, content, headers), timeout, on_send)
        except ssl.SSLCertVerificationError as error:
            remedy = "pass the certificate of its authority as `ssl`"
            raise Error(
                f"the gateway at {address} is not trusted, {error.verify_message}: {remedy}"
            ) from None
        except (OSError, http.client.HTTPException) as error:
            self._move_on(place)
            self.close()
            kind = NotSent if isinstance(error, NotSent) else NoAnswer
            if kind is NoAnswer:
                self.unanswered_at = clock()
            raise kind(f"the gateway at {address} does not answer: {error}") from None
        if answer.status >= 500:
            self.unanswered_at = clock()
            self._move_on(place)
            # Behind a load balancer, the other connections may lead to the same gateway.
            if answer.headers.get("connection") == "close":
                self.close()
        return answer

    def connect_in_turn(self, timeout: float) -> bool:
        """Opens a connection for the caller's next request. Returns false if it is not the caller's turn.

        Many TLS handshakes would slow a gateway down until all requests time out, again and again. So there
        is one at a time, and a slow one is followed by a longer pause.
        """
        place = self._place
        address, handshake = self._addresses[place], self._handshakes[place]
        connection = self._reuse(address)
        if not connection:
            began = clock()
            if began < self._next_handshake[place] or not handshake.acquire(False):
                return False
            try:
                connection = self._connect(address, timeout)
                pause = min(HANDSHAKE_PAUSE_FACTOR * (clock() - began), MAX_HANDSHAKE_PAUSE)
                self._next_handshake[place] = clock() + pause
            except OSError:  # The request tries the next gateway, and reports its own error.
                self._move_on(place)
                return True
            finally:
                handshake.release()
        self._idle[connection] = address, self._owner()
        return True

    def leave(self, silent: Address) -> None:
        """If there is another gateway, the requests to this one fail now, and their retries go there."""
        if all(address == silent for address in self._addresses):
            return
        if self._addresses[place := self._place] == silent:
            self._move_on(place)
        for busy, address in self._busy.copy().items():
            if address == silent:
                _cut(busy)

    def close(self) -> None:
        self._close_idle(list(self._idle))

    def close_own(self) -> None:
        """Closes the idle connections that the calling thread could reuse."""
        caller = self._owner()
        self._close_idle([idle for idle, (_, owner) in self._idle.copy().items() if owner == caller])

    def _close_idle(self, connections: Sequence[http.client.HTTPConnection]) -> None:
        for connection in connections:
            if self._take(connection):
                with suppress(Exception):  # gevent raises an error if the owner's thread has just ended.
                    connection.close()

    def _take(self, idle: http.client.HTTPConnection) -> bool:
        """Returns false if another thread has taken the connection first."""
        return self._idle.pop(idle, None) is not None

    def _move_on(self, failed_place: int) -> None:
        if self._place == failed_place:  # Otherwise a concurrent request has moved on.
            self._place = (failed_place + 1) % len(self._addresses)

    def _send(
        self,
        address: Address,
        request: tuple[str, str, Any, dict[str, str]],
        timeout: float,
        on_send: Callable[[Callable[[], None]], None] | None,
    ) -> Answer:
        connection = self._reuse(address) or self._connect(address, timeout)
        busy = connection.sock
        self._busy[busy] = address
        try:
            connection.sock.settimeout(timeout)
            if on_send:
                on_send(lambda: _cut(connection.sock))
            # A gateway stops reading a body that is too large. Its answer says so.
            with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                connection.request(*request)
            response = connection.getresponse()
            content = response.read()
        except BaseException as error:
            connection.close()
            if isinstance(error, TimeoutError):
                self._on_timeout(address)
            raise
        finally:
            del self._busy[busy]
        if response.isclosed() and not response.will_close:
            self._idle[connection] = address, self._owner()
            self._close_idle(list(self._idle)[: -self._max_idle])
        else:
            connection.close()
        headers = {name.lower(): response.getheader(name, "") for name in response.headers}
        return Answer(response.status, headers, content)

    def _reuse(self, address: Address) -> http.client.HTTPConnection | None:
        caller = self._owner()
        for connection, (other, owner) in reversed(self._idle.copy().items()):
            if owner == caller and self._take(connection):
                if other == address and _is_open(connection.sock):
                    return connection
                connection.close()
        return None

    def _connect(self, address: Address, timeout: float) -> http.client.HTTPConnection:
        timeout = min(timeout, CONNECT_TIMEOUT)
        connection = (
            http.client.HTTPSConnection(address.host, address.port, timeout=timeout, context=self._tls)
            if address.is_https
            else http.client.HTTPConnection(address.host, address.port, timeout=timeout)
        )
        try:
            connection.connect()
        except ssl.SSLCertVerificationError:
            raise
        except OSError as error:
            if isinstance(error, TimeoutError):
                self._on_timeout(address)
            raise NotSent(str(error)) from None
        return connection


def _is_open(idle: socket.socket) -> bool:
    """An idle connection has nothing to read, unless the server has closed it."""
    try:
        idle.settimeout(0)
        idle.recv(1)
    except OSError as error:
        return isinstance(error, BlockingIOError | ssl.SSLWantReadError)
    return False


def _cut(connected: socket.socket | None) -> None:
    if connected:
        with suppress(OSError):
            socket.socket.shutdown(
                connected, socket.SHUT_RDWR
            )  # Below TLS, whose state the reader still uses.


def _object(content: bytes) -> dict[str, Any]:
    with suppress(ValueError):
        if isinstance(parsed := json.loads(content), dict):
            return parsed
    return {}
