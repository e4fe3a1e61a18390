"""The loop that runs a handler for each message of a queue."""

import asyncio
import math
import time
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from ._arguments import Duration, _seconds
from ._claims import Job, _renewing, _require_not_lost
from ._errors import _TRANSIENT, Error
from ._nodes import _log, _OutageLog
from ._queues import _message_renewal, _QueueCalls
from ._results import Message
from ._transport import _Transport

_OUTAGE_PAUSE = 1  # seconds


class _Worker:
    def __init__(
        self, transport: _Transport, queue: str, handler: Callable[[Job], Awaitable[object]],
        visibility: Duration, max_attempts: int | None, backoff: Duration, max_backoff: Duration | None,
    ) -> None:
        self._transport = transport
        self._outage_log = _OutageLog(f"queue {queue!r}", transport.nodes)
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
        calls = _QueueCalls(replace(self._transport, outage_log=self._outage_log))
        while not self._transport.canceled:
            requested = time.monotonic()
            try:
                m = await calls.pop(self._queue, math.inf, visibility=self._visibility, max_attempts=self._max_attempts)
                if m:
                    await self._process(m, requested)
            except Error as error:
                if error.reason == "canceled":
                    return
                if error.reason in ("not_taken", "answer_lost"):
                    _log.warning("queue %r: %s", self._queue, error)
                elif error.reason in ("internal", *_TRANSIENT):
                    self._outage_log.report("a request has failed", error)
                else:
                    raise
                await self._transport.sleep(_OUTAGE_PAUSE)

    async def _process(self, message: Message, requested: float) -> None:
        job = Job(message.id, message.value, message.attempts, message.push_id)
        renewal = _message_renewal(self._queue, job, self._visibility)
        runtime = self._transport.runtime
        succeeded = False
        failure: BaseException | None = None

        async def handle() -> None:
            nonlocal succeeded, failure
            try:
                await self._handler(job)
                _require_not_lost(job)
                succeeded = True
            except BaseException as error:
                failure = error

        try:
            async with _renewing(self._transport, job._claim, renewal, self._visibility, requested):
                if job.lost:
                    return
                await runtime.isolated(handle())
            # A CancelledError that isolated has not raised comes from something that the handler has awaited.
            if failure is not None and not isinstance(failure, (Exception, asyncio.CancelledError)):
                raise failure
        except GeneratorExit:
            raise
        except BaseException as error:  # the worker ends
            is_shutdown = _is_shutdown(error)
            reason = None if succeeded else _describe(failure or error)
            if not succeeded and not is_shutdown and not self._transport.canceled:
                self._log_failure(job, error)
            with suppress(Error):
                await runtime.shielded(self._settle(self._transport.for_cleanup(), job, reason, is_shutdown))
            raise

        if not succeeded:
            self._log_failure(job, failure)
        transport = replace(self._transport.for_cleanup(None), outlasts_outages=True, outage_log=self._outage_log)
        reason = None if succeeded else _describe(failure)
        await runtime.shielded(self._settle(transport, job, reason, is_shutdown=False))

    def _log_failure(self, job: Job, error: BaseException | None) -> None:
        _log.error("queue %r: attempt %d at message %s failed", self._queue, job.attempts, job.push_id, exc_info=error)

    async def _settle(self, transport: _Transport, job: Job, reason: str | None, is_shutdown: bool) -> None:
        """reason says why the job has failed, and is None if it has succeeded."""
        if job._claim.settled:
            return
        calls = _QueueCalls(transport)
        if reason is None:
            # The job itself counts as lost, because its renewals have ended.
            await calls.ack(self._queue, Message(job.id, job.value, job.attempts))
        elif is_shutdown or self._transport.canceled:  # a shutdown is not the message's fault
            await calls.release(self._queue, job)
        else:
            delay = min(self._backoff * 2 ** min(job.attempts - 1, 32), self._max_backoff)
            await calls.nack(self._queue, job, delay, max_attempts=self._max_attempts, reason=reason)


def _describe(error: BaseException | None) -> str:
    """Returns the end of a traceback. Unlike str, this works even if the exception's __str__ fails."""
    return "" if error is None else "".join(traceback.format_exception_only(type(error), error)).strip()


def _is_shutdown(error: BaseException) -> bool:
    """Any job can reach sys.exit. If that excused an attempt, such a job would block its queue forever."""
    if isinstance(error, asyncio.CancelledError):
        return not isinstance(error.__cause__, SystemExit)
    return isinstance(error, KeyboardInterrupt)
