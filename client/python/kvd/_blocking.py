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
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from functools import cached_property, partial
from typing import Any, cast
from urllib.parse import urlsplit

from ._errors import _connection_error, _require_loopback
from ._runtime import _T, _TICK, _Attempt, _Bell, _Response, _run

_MAX_IDLE_CONNECTIONS = 16  # per endpoint
_MAX_IDLE_TIME = 60  # seconds; kvd closes an idle connection after two minutes
_CHUNK = 1 << 16  # bytes per read or write
_SIGNAL_DELAY = 1  # seconds; see _max_block


def _max_block(seconds: float) -> float:
    """The main thread runs the signal handlers. On Windows, or if another thread gets the signal, nothing wakes it."""
    is_main = threading.current_thread() is threading.main_thread()
    return max(min(seconds, _SIGNAL_DELAY if is_main else 86400), 0)


class _ThreadBell:
    """Unlike a threading.Event, a lock stays intact if a signal handler rings it or raises an exception.

    So would a SimpleQueue, but in Python 3.11 its get blocks forever if the timeout elapses before it starts to wait.
    """

    def __init__(self) -> None:
        self._silence = threading.Lock()
        self._silence.acquire()

    def ring(self) -> None:
        with suppress(RuntimeError):  # it has rung already
            self._silence.release()

    async def wait(self, seconds: float) -> None:
        while True:
            step = _max_block(seconds)
            seconds -= step
            if self._silence.acquire(timeout=step) or seconds <= 0:
                return


class _BlockingRuntime:
    def __init__(self, endpoints: Sequence[str], tls: ssl.SSLContext | None) -> None:
        self._pools = [_Pool(endpoint, tls) for endpoint in endpoints]

    @asynccontextmanager
    async def open(self, attempt: _Attempt) -> AsyncIterator[_Response]:
        pool = self._pools[attempt.node]
        connection = (None if attempt.own_connection else pool.take()) or pool.connect(attempt.connect_timeout)
        reusable = False

        async def read(response: http.client.HTTPResponse) -> bytes:
            nonlocal reusable
            data = response.read1(_CHUNK)
            reusable = not data and not response.length
            return data

        def new_response(sock: socket.socket, *args: Any, **kwargs: Any) -> http.client.HTTPResponse:
            return http.client.HTTPResponse(cast(socket.socket, _CheckedReader(sock, attempt)), *args, **kwargs)

        try:
            if attempt.requires_loopback:
                _require_loopback(pool.address, connection.sock.getpeername()[0])
            connection.response_class = cast(Any, new_response)
            vars(connection)["send"] = partial(_send_checked, connection.sock, attempt)
            # A node that rejects a large body or a certificate stops reading, but has sent the reason.
            with suppress(ConnectionError, ssl.SSLEOFError):
                connection.request(attempt.method, attempt.target, attempt.body, attempt.headers)
            with connection.getresponse() as response:
                yield _Response(response.status, response.getheader, partial(read, response))
        except (OSError, http.client.HTTPException) as cause:
            if _is_timeout_in_python(cause):  # the socket has no timeout, so it is from the caller's alarm handler
                raise
            raise _connection_error(pool.address, cause, connected=True) from cause
        finally:
            # An idle connection must not retain the request.
            connection.response_class = http.client.HTTPResponse
            vars(connection).pop("send", None)
            if reusable:
                pool.put_back(connection)
            else:
                connection.close()

    async def close_idle(self, node: int) -> None:
        self._pools[node].close()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def bell(self) -> _Bell:
        return _ThreadBell()

    def scheduler(self) -> object:
        return None

    @asynccontextmanager
    async def background(self, task: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
        # The thread is not joined, because it may be connecting to a hung node.
        self.spawn(task)
        yield

    def spawn(self, task: Coroutine[Any, Any, None]) -> None:
        threading.Thread(target=_run, args=(task,), daemon=True).start()

    def begin(self, work: Callable[[], Awaitable[None]]) -> Callable[[], Awaitable[None]]:
        _run(work())
        return work

    async def shielded(self, cleanup: Coroutine[Any, Any, _T]) -> _T:
        return await cleanup

    async def close(self) -> None:
        for pool in self._pools:
            pool.close()


def _is_timeout_in_python(error: Exception) -> bool:
    """A timeout in the kernel has an error number."""
    return isinstance(error, TimeoutError) and error.errno is None


def _is_ready(sock: socket.socket, event: int, seconds: float) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(sock, event)
        return bool(selector.select(seconds))


def _transfer(sock: socket.socket, event: int, attempt: _Attempt, operation: Callable[[], int]) -> int:
    """Reads or writes a non-blocking socket, and checks the attempt while it waits."""
    while True:
        try:
            return operation()
        except BlockingIOError:
            awaited = event
        except ssl.SSLWantReadError:
            awaited = selectors.EVENT_READ
        except ssl.SSLWantWriteError:
            awaited = selectors.EVENT_WRITE
        if not _is_ready(sock, awaited, _TICK):
            _run(_await_ready(sock, awaited, attempt))


async def _await_ready(sock: socket.socket, event: int, attempt: _Attempt) -> None:
    def interrupt() -> None:
        # This ends the select without a second file descriptor. The method of an SSLSocket would discard its TLS state.
        with suppress(OSError):
            socket.socket.shutdown(sock, socket.SHUT_RDWR)

    async with attempt.blocked(interrupt):
        while not _is_ready(sock, event, _max_block(attempt.check())):
            pass


def _send_checked(sock: socket.socket, attempt: _Attempt, data: bytes) -> None:
    """Stands in for sendall, which cannot be canceled."""
    rest = memoryview(data)
    while rest:
        sent = _transfer(sock, selectors.EVENT_WRITE, attempt, partial(sock.send, rest[:_CHUNK]))
        rest = rest[sent:]
        if rest:
            attempt.check()


class _CheckedReader(io.RawIOBase):
    """Stands in for the socket of a response. Unlike a socket's own file, it checks the attempt while it waits."""

    def __init__(self, sock: socket.socket, attempt: _Attempt) -> None:
        self._socket = sock
        self._attempt = attempt
        # After "Connection: close", http.client closes the socket before the body is read. A file keeps it open.
        self._file = sock.makefile("rb", buffering=0)

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return _transfer(self._socket, selectors.EVENT_READ, self._attempt, partial(self._socket.recv_into, buffer))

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

    @cached_property
    def _context(self) -> ssl.SSLContext:
        """Loading the system's CAs takes longer than a handshake, so the connections share them."""
        return self._tls or ssl._create_default_https_context()  # the default of http.client

    def take(self) -> http.client.HTTPConnection | None:
        with suppress(IndexError):
            while True:
                connection, expiry, pid = self._idle.pop()
                # After a fork, the parent still uses the socket.
                if pid == os.getpid() and time.monotonic() < expiry and not _is_closed_by_peer(connection):
                    return connection
                connection.close()
        return None

    def connect(self, timeout: float) -> http.client.HTTPConnection:
        connection: http.client.HTTPConnection
        if urlsplit(self._endpoint).scheme == "https":
            connection = http.client.HTTPSConnection(self.address, timeout=timeout, context=self._context)
        else:
            connection = http.client.HTTPConnection(self.address, timeout=timeout)
        deadline = time.monotonic() + timeout
        try:
            connection.connect()
        except OSError as cause:
            connection.close()
            if _is_timeout_in_python(cause) and time.monotonic() < deadline:  # from the caller's alarm handler
                raise
            raise _connection_error(self.address, cause, connected=False) from cause
        connection.sock.setblocking(False)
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
    return _is_ready(connection.sock, selectors.EVENT_READ, 0)
