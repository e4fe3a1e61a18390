"""The interface between the client's logic and its I/O.

The logic is written once, as coroutines that do all their I/O through a _Runtime. The blocking runtime never suspends
them, so _run completes them on the caller's thread, without an event loop.
"""

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, AsyncContextManager, NamedTuple, Protocol, TypeVar, cast

_T = TypeVar("_T")

_TICK = 0.1  # seconds within which a blocked call notices that it is canceled
_CLEANUP_TIMEOUT = 2  # seconds that a canceled call may spend on giving back what it holds


class _Event(Protocol):
    """A threading.Event or an asyncio.Event."""

    def is_set(self) -> bool: ...


class _Bell(Protocol):
    """Wakes one waiter. A ring is kept until the next wait."""

    def ring(self) -> None:
        """Any thread may call it."""

    async def wait(self, seconds: float) -> None: ...


@dataclass(frozen=True)
class _Attempt:
    node: int
    method: str
    target: str
    headers: dict[str, str]
    body: bytes | None
    own_connection: bool  # it must not use an idle connection
    requires_loopback: bool  # it has a token, and no TLS
    connect_timeout: float
    check: Callable[[], float]  # raises to end the attempt, or returns the seconds until it has to be called again
    # Encloses a read or write that has blocked for a _TICK. Meanwhile, any thread may call the argument to end it, and
    # the end of the with block then raises the cause.
    blocked: Callable[[Callable[[], None]], AsyncContextManager[None]]


_Read = Callable[[], Awaitable[bytes]]  # returns the next part of a body, or b"" at its end


class _Response(NamedTuple):
    status: int
    header: Callable[[str], str | None]
    read: _Read


class _Runtime(Protocol):
    def open(self, attempt: _Attempt) -> AsyncContextManager[_Response]:
        """Sends a request, and provides its response. It follows no redirect. All failures are of type Error."""

    async def close_idle(self, node: int) -> None:
        """Closes the idle connections to a node."""

    async def sleep(self, seconds: float) -> None: ...

    def bell(self) -> _Bell: ...

    def scheduler(self) -> object:
        """Identifies what runs the caller's background tasks. They can serve only callers with the same scheduler."""

    def background(self, task: Coroutine[Any, Any, None]) -> AsyncContextManager[None]:
        """Runs a task during a with block. The block must tell the task to return, since a thread cannot be killed."""

    def spawn(self, task: Coroutine[Any, Any, None]) -> None:
        """Runs a task that may outlast its caller. It must end by itself, and raise nothing."""

    def begin(self, work: Callable[[], Awaitable[None]]) -> Callable[[], Awaitable[None]]:
        """Starts work from a function that is no coroutine. The result finishes it, possibly by calling it again."""

    async def shielded(self, cleanup: Coroutine[Any, Any, _T]) -> _T:
        """Finishes a cleanup even if the caller is canceled. A canceled caller waits for it up to _CLEANUP_TIMEOUT."""

    async def close(self) -> None: ...


def _run(call: Awaitable[_T]) -> _T:
    try:
        call.__await__().send(None)
    except StopIteration as done:
        return cast(_T, done.value)
    raise RuntimeError("a call of the blocking client was suspended")
