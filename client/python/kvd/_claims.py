"""Locks and messages that the client renews in the background."""

import math
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from ._aiohttp import _LoopBell
from ._arguments import Duration, _seconds
from ._blocking import _ThreadBell
from ._errors import Error
from ._forks import _process
from ._request import _Request
from ._results import Lock, Message
from ._runtime import _Bell, _run
from ._transport import _Transport
from ._wakeups import _Flag, _pause

# Fractions of a lock's TTL, or of a message's visibility timeout.
_RENEW_AFTER = 1 / 3
_RENEWAL_TIMEOUT = 1 / 5  # per attempt, so that an unreachable node leaves time to try others
_LOST_AFTER = 0.9  # the rest allows for clock drift, and for the holder to stop


class _Claim(_Flag):
    """The time until which no other client can get a lock or a message. As an event, it is set once that has passed.

    Listeners are notified only if it ends early.
    """

    def __init__(self, deadline: float = math.inf) -> None:
        self._deadline = deadline
        self.settled = False  # the handler has acknowledged its job, or tried to return it
        self.may_be_settled = False  # the handler has begun to acknowledge its job

    def time_left(self) -> float:
        """An expiry that has been seen is final, even if a renewal is just moving the deadline."""
        left = self._deadline - time.monotonic()
        if left <= 0:
            self._is_set = True
        return 0 if self._is_set else left

    def is_set(self) -> bool:
        return self.time_left() <= 0

    def set_deadline(self, deadline: float) -> None:
        if not self.is_set():
            self._deadline = deadline
        if self.is_set():
            self.set()

    async def wait(self, bell: _Bell, timeout: float) -> None:
        end = time.monotonic() + timeout
        while (left := min(self.time_left(), end - time.monotonic())) > 0:
            await _pause(bell, [self], left)


class _Held:
    def __init__(self, lock: Lock, deadline: float = math.inf) -> None:
        self.lock = lock
        self._claim = _Claim(deadline)
        self._process = _process()

    @property
    def lost(self) -> bool:
        """Turns true before the lock can expire, and then stays true. It is also true after the release."""
        return self._claim.is_set()

    def _is_known_lost(self) -> bool:
        """A copy in another process sees no renewals, so only the cluster can tell."""
        return self._process == _process() and self.lost


class HeldLock(_Held):
    """A lock that Client.hold renews. Its attribute lock has the fencing token."""

    def wait_lost(self, timeout: Duration = math.inf) -> bool:
        """Blocks until the lock is lost or the timeout has passed. Returns whether it is lost."""
        seconds = timeout if isinstance(timeout, (int, float)) else _seconds("timeout", timeout)
        _run(self._claim.wait(_ThreadBell(), seconds))
        return self.lost


class AsyncHeldLock(_Held):
    """A lock that AsyncClient.hold renews. Its attribute lock has the fencing token."""

    async def wait_lost(self, timeout: Duration = math.inf) -> bool:
        """Waits until the lock is lost or the timeout has passed. Returns whether it is lost."""
        await self._claim.wait(_LoopBell(), _seconds("timeout", timeout))
        return self.lost


@dataclass(frozen=True)
class Job(Message):
    """A message that work keeps hidden while its handler runs."""

    queue: str = field(default="", compare=False)  # that has delivered it; for a dead letter, the companion
    _claim: _Claim = field(default_factory=_Claim, compare=False, repr=False)

    @property
    def lost(self) -> bool:
        """Turns true when the handler should stop, which is before another worker can receive the message."""
        return self._claim.is_set() and not self._claim.settled

    def __reduce__(self) -> tuple[Any, ...]:
        """Lets a handler pass its job to a process pool. The copy sees no renewals, so its lost never changes."""
        return _copied_job, ({name: value for name, value in vars(self).items() if name != "_claim"}, self.lost)


def _copied_job(fields: dict[str, Any], lost: bool) -> Job:
    return Job(**fields, _claim=_Claim(-math.inf if lost else math.inf))


def _queue_of(queue: str, message: Message) -> str:
    """Returns the queue in which a delivery is settled. That of a job may be a companion, or under a prefix."""
    if not isinstance(message, Message):
        raise TypeError(f"message must be a Message from pop or a Job, not {type(message).__name__}")
    return message.queue if isinstance(message, Job) and message.queue else queue


def _require_not_lost(message: Message) -> None:
    """The handler of a lost job may have stopped halfway, and kvd accepts an ack until another worker has the job."""
    if isinstance(message, Job):
        if message.lost:
            raise Error("not_taken", "the job was aborted: it ran out of time, was not renewed in time, or was deleted")
        message._claim.may_be_settled = True


def _mark_settled(message: Message) -> None:
    if isinstance(message, Job):
        message._claim.settled = True


@asynccontextmanager
async def _renewing(
    transport: _Transport, claim: _Claim, renewal: _Request, ttl: float, requested: float
) -> AsyncIterator[None]:
    """Renews a claim during a with block. Its TTL has begun at some time after it was requested."""
    transport = replace(transport, cancel=(claim,), attempt_timeout=ttl * _RENEWAL_TIMEOUT)

    async def renew() -> float:
        """Returns when the successful attempt began, which is before the TTL restarted, or -inf after a loss."""
        node = transport.nodes.current
        while True:
            started = time.monotonic()
            try:
                await transport.attempt(node, renewal)
                return started
            except Error as error:
                if not error.retryable or transport.canceled:
                    return -math.inf
                await transport.back_off(1, error)
            node = transport.nodes.fail_over(node)

    async def keep_renewing(renewed: float) -> None:
        while True:
            await transport.sleep(renewed + ttl * _RENEW_AFTER - time.monotonic())
            if transport.canceled:
                return
            renewed = await renew()
            claim.set_deadline(renewed + ttl * _LOST_AFTER)

    try:
        if time.monotonic() - requested > ttl * _RENEW_AFTER:
            # The TTL began at an unknown time during the wait. A renewal gives it a known start.
            claim.set_deadline(time.monotonic() + ttl)
            requested = await renew()
        claim.set_deadline(requested + ttl * _LOST_AFTER)
        async with transport.runtime.background(keep_renewing(requested)):
            yield
    finally:
        claim.set()
