"""Fixtures for tests against three nodes. test/e2e/languages runs them, and describes the environment variables."""

import math
import os
import socket
import threading
import time
import unittest
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Literal
from unittest import mock
from urllib.parse import urlsplit

import kvd

ENDPOINTS = os.environ["ENDPOINTS"].split(",")
PROXY = os.environ["PROXY_ENDPOINT"]
KVCTL = [os.environ["KVCTL"], "--endpoints", os.environ["GRPC_ENDPOINT"].removeprefix("http://")]
NAMES = ["a/b", "/a//b/", "a b+c", "100%", "%2F", ".", "..", "../x", "a?b=c&d#e", "q/pop", "ключ🔑", "a\r\nb: c"]

# What the proxy does with a request: pass it on, close the connection before or after the node has executed it, or
# never respond, after or without its execution. A number is the status of an error that the proxy returns itself, and
# "internal" is kvd's 500.
Action = Literal["forward", "drop request", "drop response", "swallow response", "hang", "internal"] | int


def address(endpoint: str) -> tuple[str, int]:
    url = urlsplit(endpoint)
    return url.hostname or "", url.port or 0


class Proxy:
    """Forwards connections to the last node. It applies the actions in script to the next requests, then default.

    It always forwards a request for an idempotency key or the cluster ID, and does not record it, so that the faults
    hit the call itself.
    """

    def __init__(self) -> None:
        self.script: list[Action] = []
        self.default: Action = "forward"
        self.connections: list[socket.socket] = []
        self.requests: list[str] = []  # the first line of each
        self.readiness: int | None = None  # if set, the status of /readyz
        self.delays: dict[str, float] = {}  # seconds before it responds to a request with this text in its first line
        self.upload_rate = math.inf  # bytes per second and connection
        self.cuts: list[bytes] = []  # it closes a connection just before the first of these, and then removes that
        self._dropped: list[socket.socket] = []
        self.listen()

    def count(self, text: str) -> int:
        return sum(text in request for request in self.requests)

    def listen(self) -> None:
        self._listener = socket.create_server(address(PROXY))
        self._acceptor = threading.Thread(target=self._accept)
        self._acceptor.start()

    def stop_listening(self) -> None:
        shut_down(self._listener)
        self._acceptor.join()
        self._listener.close()

    def disconnect(self) -> None:
        for connection in self.connections:
            shut_down(connection)

    def drop_silently(self) -> None:
        """Acts like a firewall that has forgotten the existing connections."""
        self._dropped = list(self.connections)

    def freeze(self) -> None:
        """Acts like a hung node, also for the requests in progress."""
        self.default = "hang"

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                self.connections.append(connection)
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        action: Action = "forward"
        response_due = 0.0
        is_spared = False

        def relay_responses() -> None:
            with suppress(OSError):
                while (data := node.recv(1 << 16)) and action != "drop response":
                    time.sleep(max(response_due - time.monotonic(), 0))
                    if self.cuts and self.cuts[0] in data:
                        client.sendall(data.partition(self.cuts.pop(0))[0])
                        break
                    if is_spared or (self.default != "hang" and action != "swallow response"):
                        client.sendall(data)
            shut_down(client)

        with client, socket.create_connection(address(ENDPOINTS[-1])) as node, suppress(OSError):
            threading.Thread(target=relay_responses, daemon=True).start()
            while data := client.recv(1 << 16):
                if client in self._dropped:
                    continue
                time.sleep(len(data) / self.upload_rate)
                if b" HTTP/1.1\r\n" in data:
                    line = data.partition(b"\r\n")[0].decode()
                    is_spared = line.startswith(("POST /v1/idempotency-keys", "GET /livez"))
                    if not is_spared:
                        self.requests.append(line)
                    response_due = time.monotonic() + sum(s for text, s in self.delays.items() if text in line)
                    if is_spared:
                        action = "forward"
                    elif self.readiness and data.startswith(b"GET /readyz"):
                        action = self.readiness
                    else:
                        action = self.script.pop(0) if self.script else self.default
                if isinstance(action, int):
                    client.sendall(b"HTTP/1.1 %d Error\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % action)
                elif action == "internal":
                    body = b'{"error": {"reason": "internal"}}'
                    client.sendall(b"HTTP/1.1 500 Error\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
                elif action == "drop request":
                    break
                elif action != "hang":
                    node.sendall(data)
            shut_down(node)


def shut_down(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


class Case(unittest.TestCase):
    def setUp(self) -> None:
        self.name = self.id()
        self.client = kvd.Client(ENDPOINTS, randomize=False)
        self.proxy = Proxy()
        self.proxied = kvd.Client([PROXY])
        self.proxy_first = kvd.Client([PROXY, ENDPOINTS[-1]], randomize=False)
        self.addCleanup(self.proxy.disconnect)
        self.addCleanup(self.proxy.stop_listening)

    @contextmanager
    def assert_fails(self, reason: str) -> Iterator[None]:
        with self.assertRaises(kvd.Error) as raised:
            yield
        self.assertEqual(raised.exception.reason, reason, raised.exception)

    def wait_for_slow_responses(self) -> None:
        """For tests that count connections or attempts: on a busy host, a timeout would add one."""
        patch = mock.patch.object(kvd, "REQUEST_TIMEOUT", kvd.RETRY_TIMEOUT)
        patch.start()
        self.addCleanup(patch.stop)

    def value(self, key: str) -> bytes | None:
        kv = self.client.get(key)
        return kv.value if kv else None

    def pop(self, queue: str) -> kvd.Message:
        message = self.client.pop(queue, wait=30)
        assert message, f"queue {queue!r} is empty"
        return message


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "the condition has not become true"
        time.sleep(0.05)
