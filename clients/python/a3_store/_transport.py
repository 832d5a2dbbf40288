"""Requests to a cluster: connections, retries, and the choice of the node."""

import contextlib
import http.client
import json
import os
import random
import ssl
import time
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from urllib.parse import SplitResult, quote, urlencode, urlsplit

# A node keeps the result of an Idempotency-Key for ten minutes. A later retry could be applied again.
TIMEOUT_MAX = 540
# A node sends an event at least every 10 s.
SILENCE_MAX = 15
# How many routes a client remembers, and for how many seconds it routes nothing to a node that has failed.
ROUTES_MAX = 20_000
ROUTE_PAUSE = 300
NETWORK_ERRORS = (OSError, http.client.HTTPException)


class StoreError(Exception):
    """A failed request. `code` is the code of the node's problem, or `unreachable` or `untrusted` with the status 0."""

    def __init__(self, message: str, status: int = 0, code: str = "unreachable") -> None:
        super().__init__(message)
        self.status, self.code = status, code
        self.may_be_applied = False
        """Whether the write may have happened in spite of the error."""

    @property
    def is_transient(self) -> bool:
        return self.status >= 500 or self.status in (408, 429) or self.code in ("unreachable", "conflict")


class OutOfRange(StoreError):
    """An addition that would pass `min` or `max`. Nothing was written."""

    expires_at: float | None = None
    """The expiry time of the counter, like `time.time()`."""


@dataclass(frozen=True)
class Response:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def version(self) -> str:
        return self.headers.get("A3-Version", "")

    @property
    def expires_at(self) -> float | None:
        text = self.headers.get("A3-Expires-At")
        return datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp() if text else None

    def error(self) -> StoreError:
        try:
            problem = dict(json.loads(self.body))
        except (ValueError, TypeError):  # The response of a proxy.
            problem = {}
        code = problem.get("code", "unknown")
        message = f"{self.status} {code}: {problem.get('detail', self.body[:200])}"
        if len(problem.get("parameters", [])) > 1:  # The detail then only counts them.
            message += f" {json.dumps(problem['parameters'])}"
        error = (OutOfRange if code == "out-of-range" else StoreError)(message, self.status, code)
        error.may_be_applied = self.status >= 500 and problem.get("outcome") != "not_applied"
        if isinstance(error, OutOfRange):
            error.expires_at = self.expires_at
        return error


def target(path: str, **query: object) -> str:
    text = urlencode({name: value for name, value in query.items() if value is not None}, quote_via=quote, errors="surrogateescape")
    return f"{path}?{text}" if text else path


def pause(attempt: int) -> None:
    """Waits longer after each attempt, and for a random time, so that clients do not retry together."""
    time.sleep(random.uniform(0.5, 1) * min(0.01 * 2 ** min(attempt, 10), 0.3))


def network_error(node: SplitResult, cause: Exception) -> StoreError:
    return StoreError(f"{node.netloc}: {cause}", code="untrusted" if isinstance(cause, ssl.SSLCertVerificationError) else "unreachable")


class Routes:
    """The home replicas that nodes have named for earlier requests. A request that goes there saves a hop."""

    def __init__(self, nodes: int) -> None:
        self.homes: dict[str, str] = {}
        self.names: list[str | None] = [None] * nodes
        self.paused_until = [0.0] * nodes

    def choose(self, route: str) -> int | None:
        """Returns the index of the home replica. If no address is known to be that node, returns one that is not known at all."""
        home, names = self.homes.get(route), self.names.copy()
        wanted = home if home in names else None
        usable = (index for index, name in enumerate(names) if name == wanted and time.monotonic() >= self.paused_until[index])
        return next(usable, None) if home else None

    def learn(self, route: str, index: int, response: Response) -> None:
        self.names[index] = response.headers.get("A3-Node") or self.names[index] or ""
        if len(self.homes) >= ROUTES_MAX:
            self.homes = {}
        if home := response.headers.get("A3-Home"):
            self.homes[route] = home

    def pause(self, index: int) -> None:
        self.paused_until[index] = time.monotonic() + ROUTE_PAUSE


class Transport:
    """Sends requests without a route to one node until it fails, and then to the next one."""

    def __init__(self, addresses: Sequence[str], token: str | None, ca_file: str | None, timeout: float, attempt_timeout: float) -> None:
        scheme = "https" if token or ca_file else "http"
        self.nodes = [urlsplit(address if "://" in address else f"{scheme}://{address}") for address in addresses]
        if not self.nodes or any(node.scheme not in ("http", "https") or not node.hostname or node.port == 0 for node in self.nodes):
            raise ValueError(f"expected addresses such as host:8001 or https://host:8001, got {addresses}")
        if not 0 < timeout <= TIMEOUT_MAX or attempt_timeout <= 0:
            raise ValueError(f"timeouts must be positive, and timeout at most {TIMEOUT_MAX} s")
        self.timeout, self.attempt_timeout = timeout, attempt_timeout
        self.headers = {"Authorization": f"Bearer {token.strip()}"} if token else {}
        self.tls = ssl.create_default_context(cafile=ca_file) if any(node.scheme == "https" for node in self.nodes) else None
        if len(self.nodes) > 1:
            self.headers["A3-Route"] = "true"
        self.current, self.routes = 0, Routes(len(self.nodes))
        # Idle connections by process and node, as a forked process must not use the sockets of its parent.
        self.idle: dict[tuple[int, SplitResult], list[http.client.HTTPConnection]] = {}

    def close(self) -> None:
        idle, self.idle = self.idle, {}
        for connections in idle.values():
            for connection in connections:
                connection.close()

    def connect(self, node: SplitResult, timeout: float) -> http.client.HTTPConnection:
        if node.scheme == "https":
            connection: http.client.HTTPConnection = http.client.HTTPSConnection(node.netloc, timeout=timeout, context=self.tls)
        else:
            connection = http.client.HTTPConnection(node.netloc, timeout=timeout)
        connection.connect()
        return connection

    def avoid(self, index: int) -> None:
        if self.current == index:  # Otherwise another thread has chosen the next node.
            self.current = (index + 1) % len(self.nodes)

    def attempt(self, node: SplitResult, timeout: float, method: str, path: str, body: bytes | None,
                headers: Mapping[str, str]) -> Response:
        idle, connection = self.idle.setdefault((os.getpid(), node), []), None
        try:
            with contextlib.suppress(IndexError):
                connection = idle.pop()
            connection = connection or self.connect(node, timeout)
            connection.sock.settimeout(timeout)
            # A node may reject a large body and close the connection. Its response has the reason.
            with contextlib.suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                connection.request(method, node.path.rstrip("/") + path, body, {**self.headers, **headers})
            reply = connection.getresponse()
            response = Response(reply.status, reply.headers, reply.read())
        except NETWORK_ERRORS as cause:
            error = network_error(node, cause)
            if connection:
                error.may_be_applied = True
                connection.close()
            raise error from cause
        if not reply.will_close:
            idle.append(connection)
        return response

    def request(self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None, *,
                expected: Sequence[int] = (), timeout: float = TIMEOUT_MAX) -> Response:
        """Retries until the status is 2xx or expected, the error is permanent, or the deadline has passed."""
        deadline, may_be_applied, attempt = time.monotonic() + min(timeout, self.timeout), False, 0
        route = f"{method} {path.partition('?')[0]}"
        # A route may lead to a silent node. At the level `one`, a client reads its own writes only at one node.
        may_route = min(timeout, self.timeout) > 2 * self.attempt_timeout and "consistency=one" not in path
        while True:
            home, usual = self.routes.choose(route) if may_route and not attempt else None, self.current
            index = usual if home is None else home
            limit = max(min(self.attempt_timeout, deadline - time.monotonic()), 0.05)
            try:
                response = self.attempt(self.nodes[index], limit, method, path, body, headers or {})
                # The 404 of a wrong address says nothing about the key.
                if response.status < 300 or (response.status in expected and (index == usual or "A3-Node" in response.headers)):
                    self.routes.learn(route, index, response)
                    return response
                raise response.error()
            except StoreError as error:
                may_be_applied = error.may_be_applied = method != "GET" and (may_be_applied or error.may_be_applied)
                # Any error but a conflict may be the fault of the route's address.
                is_misled = index != usual and error.status != 409
                if is_misled or error.status == 0:
                    self.routes.pause(index)
                if error.is_transient or error.code == "untrusted":
                    self.avoid(index)
                if not (error.is_transient or is_misled) or time.monotonic() >= deadline:
                    raise
            pause(attempt)
            attempt += 1

    def events(self, path: str) -> Generator[tuple[str, Any, str | None], None, None]:
        """Yields the name, the data and the id of each event of one connection. Ends with an error."""
        index = self.current
        node = self.nodes[index]
        try:
            with contextlib.closing(self.connect(node, self.attempt_timeout)) as connection:
                connection.request("GET", node.path.rstrip("/") + path, None, {**self.headers, "Accept": "text/event-stream"})
                socket = connection.sock
                with connection.getresponse() as reply:
                    if reply.status != 200:
                        raise Response(reply.status, reply.headers, reply.read()).error()
                    socket.settimeout(SILENCE_MAX)
                    fields: dict[str, str] = {}
                    for line in reply:
                        if line.strip():
                            name, _, text = line.decode(errors="replace").partition(":")
                            fields[name] = text.strip()
                            continue
                        if fields.get("event") == "gone":
                            raise StoreError("the watch cannot continue", 410, "watch-gone")
                        if "data" in fields:
                            yield fields.get("event", ""), json.loads(fields["data"]), fields.get("id")
                        fields = {}
            raise ConnectionError("the stream has ended")
        except NETWORK_ERRORS as cause:
            self.avoid(index)
            raise network_error(node, cause) from cause
        except StoreError as error:
            if error.is_transient:
                self.avoid(index)
            raise
