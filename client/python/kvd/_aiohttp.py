"""The runtime of AsyncClient: aiohttp and tasks."""

import asyncio
import importlib
import ssl
from collections.abc import AsyncIterator, Awaitable, Coroutine, Sequence
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import urlsplit

from ._errors import _connection_error
from ._runtime import _T, _TICK, _Attempt, _Read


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
        self._session: Any = None

    @asynccontextmanager
    async def open(self, attempt: _Attempt) -> AsyncIterator[tuple[int, _Read]]:
        aiohttp, endpoint = self._aiohttp, self._endpoints[attempt.node]
        if self._session is None:
            self._session = self._new_session()
        url = self._yarl.URL(f"{endpoint.scheme}://{endpoint.netloc}{attempt.target}", encoded=True)
        response: Any = None
        connections: list[object] = []

        async def send() -> None:
            nonlocal response
            response = await self._session.request(
                attempt.method, url, data=attempt.body, headers=attempt.headers, allow_redirects=False,
                trace_request_ctx={"connections": connections},
            )

        try:
            await _checked(send(), attempt)
            yield response.status, lambda: _checked(response.content.readany(), attempt)
        except (OSError, aiohttp.ClientError) as cause:
            # aiohttp may resend a request by itself, so a refused connection does not prove that nothing was sent.
            raise _connection_error(endpoint.netloc, cause, connected=bool(connections)) from cause
        finally:
            if response is not None:
                response.close()  # a complete response has already returned its connection to the pool

    def _new_session(self) -> Any:
        async def note_connection(session: object, trace: Any, event: object) -> None:
            trace.trace_request_ctx["connections"].append(event)

        aiohttp = self._aiohttp
        tracing = aiohttp.TraceConfig()
        tracing.on_connection_create_end.append(note_connection)
        tracing.on_connection_reuseconn.append(note_connection)
        # With a connection limit, waits could block the renewals of locks.
        connector = aiohttp.TCPConnector(limit=0, **self._tls)
        return aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(), trace_configs=[tracing])

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @asynccontextmanager
    async def background(self, task: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
        running = asyncio.ensure_future(task)
        try:
            yield
        finally:
            await _end_task(running)

    async def close(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            await session.close()


async def _checked(step: Awaitable[_T], attempt: _Attempt) -> _T:
    task = asyncio.ensure_future(step)
    try:
        while True:
            await asyncio.wait([task], timeout=_TICK)
            if task.done():
                return task.result()
            await attempt.check()
    finally:
        await _end_task(task)


async def _end_task(task: "asyncio.Future[Any]") -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
