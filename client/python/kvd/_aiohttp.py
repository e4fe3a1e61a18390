"""The runtime of AsyncClient: aiohttp and tasks."""

import asyncio
import importlib
import math
import ssl
import threading
import time
import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from ._errors import _connection_error, _require_loopback
from ._runtime import _CLEANUP_TIMEOUT, _T, _TICK, _Attempt, _Bell, _Response


class _LoopBell:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._rung = asyncio.Event()

    def ring(self) -> None:
        with suppress(RuntimeError):  # the loop is closed
            if threading.get_ident() == self._thread:
                self._rung.set()
            else:
                self._loop.call_soon_threadsafe(self._rung.set)

    async def wait(self, seconds: float) -> None:
        timer = self._loop.call_later(seconds, self._rung.set) if seconds < math.inf else None
        try:
            await self._rung.wait()
            self._rung.clear()
        finally:
            if timer:
                timer.cancel()


@dataclass(eq=False)
class _Session:
    http: Any  # an aiohttp.ClientSession
    attempts: int = 0  # in progress


class _LoopSessions:
    """The sessions of one event loop. aiohttp cannot close only idle connections, so a whole session is replaced."""

    def __init__(self) -> None:
        self.current: dict[int, _Session] = {}  # by node; any other session is closed after its last attempt
        self.open: set[_Session] = set()
        self.lifetime = self._close_with_loop()

    async def _close_with_loop(self) -> AsyncGenerator[None, None]:
        """Once it has started, asyncio.run finalizes this generator before it closes the loop."""
        try:
            yield
        finally:
            await self.close()

    async def close_if_unused(self, session: _Session) -> None:
        if not session.attempts and session not in self.current.values():
            self.open.discard(session)
            await session.http.close()

    async def close(self) -> None:
        self.current.clear()
        while self.open:
            await self.open.pop().http.close()


class _AsyncRuntime:
    def __init__(self, endpoints: Sequence[str], tls: ssl.SSLContext | None) -> None:
        # An import statement would make type checkers require the extra, even for applications that do not use it.
        try:
            self._aiohttp = importlib.import_module("aiohttp")
            self._yarl = importlib.import_module("yarl")
        except ImportError as cause:
            raise ImportError("AsyncClient needs aiohttp: install it, or the extra kvd[asyncio]") from cause
        self._endpoints = [urlsplit(endpoint) for endpoint in endpoints]
        self._tls = {"ssl": tls} if tls else {}
        self._loops: dict[asyncio.AbstractEventLoop, _LoopSessions] = {}
        self._tasks: set[asyncio.Future[Any]] = set()  # a loop has only weak references to its tasks

    @asynccontextmanager
    async def open(self, attempt: _Attempt) -> AsyncIterator[_Response]:
        aiohttp, endpoint = self._aiohttp, self._endpoints[attempt.node]
        url = self._yarl.URL(f"{endpoint.scheme}://{endpoint.netloc}{attempt.target}", encoded=True)
        response: Any = None
        connections: list[object] = []

        async def send(session: Any) -> None:
            nonlocal response
            response = await session.request(
                attempt.method, url, data=attempt.body, headers=attempt.headers, allow_redirects=False,
                trace_request_ctx={"connections": connections},
            )

        async with self._session(attempt) as session:
            try:
                await _checked(send(session), attempt)
                status, header = response.status, response.headers.get
                yield _Response(status, header, lambda: _checked(response.content.readany(), attempt))
            except (OSError, aiohttp.ClientError) as cause:
                # aiohttp may resend a request by itself, so a refused connection does not prove that nothing was sent.
                raise _connection_error(endpoint.netloc, cause, connected=bool(connections)) from cause
            finally:
                if response is not None:
                    response.close()  # a complete response has already returned its connection to the pool

    @asynccontextmanager
    async def _session(self, attempt: _Attempt) -> AsyncIterator[Any]:
        sessions = await self._loop_sessions()
        session = None if attempt.own_connection else sessions.current.get(attempt.node)
        if session is None:
            session = _Session(self._new_session(attempt))
            sessions.open.add(session)
        if not attempt.own_connection:
            sessions.current[attempt.node] = session

        session.attempts += 1
        try:
            yield session.http
        finally:
            session.attempts -= 1
            await sessions.close_if_unused(session)

    async def _loop_sessions(self) -> _LoopSessions:
        loop = asyncio.get_running_loop()
        if loop not in self._loops:
            for other in list(self._loops):  # loops in other threads may change the dict
                if other.is_closed():
                    self._loops.pop(other, None)
            self._loops[loop] = _LoopSessions()
            await self._loops[loop].lifetime.__anext__()
        return self._loops[loop]

    def _new_session(self, attempt: _Attempt) -> Any:
        async def note_connection(session: object, trace: Any, event: object) -> None:
            trace.trace_request_ctx["connections"].append(event)

        aiohttp = self._aiohttp
        tracing = aiohttp.TraceConfig()
        tracing.on_connection_create_end.append(note_connection)
        tracing.on_connection_reuseconn.append(note_connection)
        # With a connection limit, waits could block the renewals of locks.
        connector = aiohttp.TCPConnector(limit=0, **self._tls)
        if attempt.requires_loopback:
            connector.connect = partial(_connect_locally, connector.connect, self._endpoints[attempt.node].netloc)
        return aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(), trace_configs=[tracing])

    async def close_idle(self, node: int) -> None:
        sessions = await self._loop_sessions()
        if session := sessions.current.pop(node, None):
            await sessions.close_if_unused(session)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def bell(self) -> _Bell:
        return _LoopBell()

    def scheduler(self) -> object:
        return asyncio.get_running_loop()

    @asynccontextmanager
    async def background(self, task: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
        running = asyncio.ensure_future(task)
        try:
            yield
        finally:
            await _end_task(running)

    def spawn(self, task: Coroutine[Any, Any, None]) -> None:
        self._start(task)

    def _start(self, work: Coroutine[Any, Any, _T]) -> "asyncio.Task[_T]":
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def begin(self, work: Callable[[], Awaitable[None]]) -> Callable[[], Awaitable[None]]:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            return work

        async def run() -> None:
            await work()

        task = self._start(run())

        async def finish() -> None:
            if asyncio.get_running_loop() is loop and not task.done():
                await task
            await work()

        # Nothing needs the work once its result has been dropped.
        weakref.finalize(finish, lambda: loop.is_closed() or loop.call_soon_threadsafe(task.cancel))
        return finish

    async def shielded(self, cleanup: Coroutine[Any, Any, _T]) -> _T:
        task = self._start(cleanup)

        # A cancel scope of anyio cancels every await. Returning at once would let the caller close the client or loop.
        cancellation: asyncio.CancelledError | None = None
        deadline = math.inf
        while not task.done() and time.monotonic() < deadline:
            try:
                await asyncio.wait([task], timeout=deadline - time.monotonic() if cancellation else None)
            except asyncio.CancelledError as error:
                cancellation = error
                deadline = min(deadline, time.monotonic() + _CLEANUP_TIMEOUT)
        if cancellation:
            task.add_done_callback(lambda _: task.cancelled() or task.exception())  # or asyncio would log it
            raise cancellation
        return task.result()

    async def close(self) -> None:
        if sessions := self._loops.pop(asyncio.get_running_loop(), None):
            await self.shielded(_finalize(sessions))


async def _connect_locally(connect: Callable[..., Awaitable[Any]], address: str, *args: Any, **kwargs: Any) -> Any:
    connection = await connect(*args, **kwargs)
    try:
        peer = connection.transport and connection.transport.get_extra_info("peername")
        if not peer:
            raise ConnectionResetError("the node has closed the connection")
        _require_loopback(address, peer[0])
    except BaseException:
        connection.close()
        raise
    return connection


async def _finalize(sessions: _LoopSessions) -> None:
    await sessions.lifetime.aclose()


async def _checked(step: Awaitable[_T], attempt: _Attempt) -> _T:
    task = asyncio.ensure_future(step)
    try:
        await asyncio.wait([task], timeout=_TICK)
        if not task.done():
            bell = _LoopBell()
            task.add_done_callback(lambda _: bell.ring())
            async with attempt.blocked(bell.ring):
                while not task.done():
                    await bell.wait(attempt.check())
        return task.result()
    finally:
        await _end_task(task)


async def _end_task(task: "asyncio.Future[Any]") -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
