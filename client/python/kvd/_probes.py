"""A hung node looks like a long wait. All waits of a client on one node share the probes that tell them apart."""

from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any

from ._errors import Error
from ._nodes import _OutageLog
from ._runtime import _Runtime
from ._wakeups import _Flag, _wakeups


@dataclass(frozen=True, eq=False)
class _Waiter:
    """An attempt that is blocked."""

    needs_own_connection: bool
    outage_log: _OutageLog | None
    interrupt: Callable[[Error], None]


class _Prober:
    def __init__(self) -> None:
        self._waiters: set[_Waiter] = set()
        self._running = AsyncExitStack()
        self.unused = _Flag()

    def waiters(self) -> list[_Waiter]:
        with _wakeups.lock:
            return list(self._waiters)

    def interrupt(self, waiters: list[_Waiter], error: Error) -> None:
        """Skips those that have left, because their connection may serve another request by now."""
        with _wakeups.lock:
            for waiter in self._waiters.intersection(waiters):
                waiter.interrupt(Error(error.reason, error._message, error.retryable))


@asynccontextmanager
async def _probed(
    runtime: _Runtime, node: int, waiter: _Waiter, keep_probing: Callable[[_Prober], Coroutine[Any, Any, None]]
) -> AsyncIterator[None]:
    """The first waiter starts keep_probing in the background, and the last one ends it."""
    key = runtime, runtime.scheduler(), node
    prober = new = _Prober()
    try:
        with _wakeups.lock:
            prober = _wakeups.probers.setdefault(key, new)
            prober._waiters.add(waiter)
        if prober is new:
            await prober._running.enter_async_context(runtime.background(keep_probing(prober)))
        yield
    finally:
        with _wakeups.lock:
            prober._waiters.discard(waiter)
            is_last = not prober._waiters
            if is_last:
                _wakeups.probers.pop(key, None)
        if is_last:
            prober.unused.set()
            await prober._running.aclose()
