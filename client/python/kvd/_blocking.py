"""The runtime of Client: http.client and threads."""

import http.client
import io
import os
import selectors
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, cast
from urllib.parse import urlsplit

from ._errors import _connection_error
from ._runtime import _TICK, _Attempt, _Read, _run

_MAX_IDLE_CONNECTIONS = 16  # per endpoint
_MAX_IDLE_TIME = 60  # seconds; kvd closes an idle connection after two minutes


class _BlockingRuntime:
    def __init__(self, endpoints: Sequence[str], tls: ssl.SSLContext | None) -> None:
        self._pools = [_Pool(endpoint, tls) for endpoint in endpoints]

    @asynccontextmanager
    async def open(self, attempt: _Attempt) -> AsyncIterator[tuple[int, _Read]]:
        pool = self._pools[attempt.node]
        connection = pool.take(attempt.send_timeout)
        reusable = False

        async def read() -> bytes:
            nonlocal reusable
            data = response.read1(1 << 16)
            reusable = not data and not response.length
            return data

        def new_response(sock: socket.socket, *args: Any, **kwargs: Any) -> http.client.HTTPResponse:
            return http.client.HTTPResponse(cast(socket.socket, _CheckedReader(sock, attempt)), *args, **kwargs)

        try:
            connection.response_class = cast(Any, new_response)
            connection.sock.settimeout(attempt.send_timeout)
            # A node that rejects a large body or a certificate stops reading, but has sent the reason.
            with suppress(ConnectionError, ssl.SSLEOFError):
                connection.request(attempt.method, attempt.target, attempt.body, attempt.headers)
            with connection.getresponse() as response:
                yield response.status, read
        except (OSError, http.client.HTTPException) as cause:
            raise _connection_error(pool.address, cause, connected=True) from cause
        finally:
            connection.response_class = http.client.HTTPResponse  # an idle connection must not retain the request
            if reusable:
                pool.put_back(connection)
            else:
                connection.close()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    @asynccontextmanager
    async def background(self, task: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
        # Joining the thread would add up to a _TICK to every job.
        threading.Thread(target=_run, args=(task,), daemon=True).start()
        yield

    async def close(self) -> None:
        for pool in self._pools:
            pool.close()


class _CheckedReader(io.RawIOBase):
    """Stands in for the socket of a response. Unlike a socket's own file, it can continue after a timeout."""

    def __init__(self, sock: socket.socket, attempt: _Attempt) -> None:
        self._socket = sock
        self._attempt = attempt
        # After "Connection: close", http.client closes the socket before the body is read. A file keeps it open.
        self._file = sock.makefile("rb", buffering=0)
        sock.settimeout(_TICK)

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while True:
            with suppress(TimeoutError):
                return self._socket.recv_into(buffer)
            _run(self._attempt.check())

    def close(self) -> None:
        self._file.close()
        super().close()


class _Pool:
    """The idle connections to one node. It needs no lock, because the operations of a deque are atomic."""

    def __init__(self, endpoint: str, tls: ssl.SSLContext | None) -> None:
        self._idle: deque[tuple[http.client.HTTPConnection, float, int]] = deque()  # with its expiry and process ID
        self._endpoint = endpoint
        self._tls = tls
        self.address = urlsplit(endpoint).netloc

    def __reduce__(self) -> tuple[type["_Pool"], tuple[str, ssl.SSLContext | None]]:
        """Leaves out the connections, so that a client can be pickled for another process."""
        return _Pool, (self._endpoint, self._tls)

    def take(self, timeout: float) -> http.client.HTTPConnection:
        with suppress(IndexError):
            while True:
                connection, expiry, pid = self._idle.pop()
                # After a fork, the parent still uses the socket.
                if pid == os.getpid() and time.monotonic() < expiry and not _is_closed_by_peer(connection):
                    return connection
                connection.close()

        if urlsplit(self._endpoint).scheme == "https":
            connection = http.client.HTTPSConnection(self.address, timeout=timeout, context=self._tls)
        else:
            connection = http.client.HTTPConnection(self.address, timeout=timeout)
        try:
            connection.connect()
        except OSError as cause:
            connection.close()
            raise _connection_error(self.address, cause, connected=False) from cause
        return connection

    def put_back(self, connection: http.client.HTTPConnection) -> None:
        if connection.sock is None or len(self._idle) >= _MAX_IDLE_CONNECTIONS:
            connection.close()
        else:
            self._idle.append((connection, time.monotonic() + _MAX_IDLE_TIME, os.getpid()))

    def close(self) -> None:
        try:
            while True:
                self._idle.pop()[0].close()
        except IndexError:
            pass

    def __del__(self) -> None:
        self.close()


def _is_closed_by_peer(connection: http.client.HTTPConnection) -> bool:
    """An idle connection has nothing to read but its end."""
    with selectors.DefaultSelector() as selector:
        selector.register(connection.sock, selectors.EVENT_READ)
        return bool(selector.select(0))
