"""The loop that runs a handler for each message of a queue."""

import inspect
import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from ._arguments import Duration, _seconds
from ._claims import Job, _renewing, _require_not_lost
from ._errors import _TRANSIENT, Error
from ._queues import _message_renewal, _QueueCalls
from ._results import Message
from ._transport import _Transport

_log = logging.getLogger("kvd")

_OUTAGE_PAUSE = 1  # seconds


class _Worker:
    def __init__(
        self, transport: _Transport, queue: str, handler: Callable[[Job], Awaitable[object]],
        visibility: Duration, max_attempts: int | None, backoff: Duration, max_backoff: Duration | None,
    ) -> None:
        if not callable(handler):
            raise TypeError(f"the handler must be a function, not {type(handler).__name__}")
        self._transport = transport
        self._queue = queue
        self._handler = handler
        self._visibility = _seconds("visibility", visibility)
        self._max_attempts = max_attempts
        self._backoff = _seconds("backoff", backoff)
        self._max_backoff = max(self._backoff, 60) if max_backoff is None else _seconds("max_backoff", max_backoff)
        if self._visibility < 1:
            raise ValueError(f"visibility is {visibility!r}: must be at least a second")
        if math.isinf(min(self._backoff, self._max_backoff)):
            raise ValueError("backoff must be finite")

    async def run(self) -> None:
        calls = _QueueCalls(self._transport)
        while not self._transport.canceled:
            requested = time.monotonic()
            try:
                m = await calls.pop(self._queue, math.inf, visibility=self._visibility, max_attempts=self._max_attempts)
                if m:
                    await self._process(m, requested)
            except Error as error:
                if error.reason == "canceled":
                    return
                if error.reason not in ("not_taken", "answer_lost", "internal", *_TRANSIENT):
                    raise
                _log.warning("queue %r: %s", self._queue, error)
                await self._transport.sleep(_OUTAGE_PAUSE)

    async def _process(self, message: Message, requested: float) -> None:
        job = Job(message.id, message.value, message.attempts, message.push_id)
        renewal = _message_renewal(self._queue, job, self._visibility)
        succeeded = False
        try:
            async with _renewing(self._transport, job._claim, renewal, self._visibility, requested):
                if job.lost:
                    return
                result = self._handler(job)
                if inspect.isawaitable(result):  # a plain function has already done the job
                    await result
                _require_not_lost(job)
            succeeded = True
        except Exception:
            _log.exception("queue %r: attempt %d at message %s failed", self._queue, job.attempts, job.push_id)
        except GeneratorExit:
            raise
        except BaseException:  # KeyboardInterrupt, SystemExit or asyncio.CancelledError
            with suppress(Error):
                await _QueueCalls(self._transport.for_cleanup()).release(self._queue, job)
            raise

        if job._claim.settled:
            return
        calls = _QueueCalls(replace(self._transport.for_cleanup(None), outlasts_outages=True))
        if succeeded:
            await calls.ack(self._queue, message)  # the job counts as lost once its renewals have ended
        elif self._transport.canceled:  # a shutdown is not the message's fault
            await calls.release(self._queue, job)
        else:
            delay = min(self._backoff * 2 ** min(job.attempts - 1, 32), self._max_backoff)
            await calls.nack(self._queue, job, delay, max_attempts=self._max_attempts)
