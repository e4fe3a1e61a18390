"""The interface between the client's logic and its I/O.

The logic is written once, as coroutines that do all their I/O through a _Runtime. The blocking runtime never suspends
them, so _run completes them on the caller's thread, without an event loop.
"""

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, AsyncContextManager, Protocol, TypeVar, cast

_T = TypeVar("_T")

_TICK = 0.1  # seconds between two checks of a call that is blocked


class _Event(Protocol):
    """A threading.Event or an asyncio.Event."""

    def is_set(self) -> bool: ...


@dataclass(frozen=True)
class _Attempt:
    node: int
    method: str
    target: str
    headers: dict[str, str]
    body: bytes | None
    send_timeout: float
    check: Callable[[], Awaitable[None]]  # must be called every _TICK without data; raises to end the attempt


_Read = Callable[[], Awaitable[bytes]]  # returns the next part of a body, or b"" at its end


class _Runtime(Protocol):
    def open(self, attempt: _Attempt) -> AsyncContextManager[tuple[int, _Read]]:
        """Sends a request, and provides the status and body of its response. All failures are of type Error."""

    async def sleep(self, seconds: float) -> None: ...

    def background(self, task: Coroutine[Any, Any, None]) -> AsyncContextManager[None]:
        """Runs a task during a with block. The block must tell the task to return, since a thread cannot be killed."""

    async def close(self) -> None: ...


def _run(call: Awaitable[_T]) -> _T:
    try:
        call.__await__().send(None)
    except StopIteration as done:
        return cast(_T, done.value)
    raise RuntimeError("a call of the blocking client was suspended")
