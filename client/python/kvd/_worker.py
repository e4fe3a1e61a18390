"""The loop that runs a handler for each message of one or many queues. docs/using/workers.md states its rules.

Only the loop changes the worker's state. Requests and handlers run elsewhere, and post their results to it.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial

from ._arguments import Duration, Json, _duration_text, _seconds
from ._batches import _MAX_BATCH, _MAX_REASON_CHARS, _OUTAGE_PAUSE, _Batches, _DeliveryKey, _Popped, _Selection
from ._batches import _Settled
from ._claims import _LOST_AFTER, _RENEW_AFTER, Job
from ._deliveries import _Delivery, _Lane, _Settlement
from ._errors import Error
from ._feeds import _Feed, _Feeds
from ._isolation import _Isolation
from ._nodes import _log
from ._outcomes import _ACK, _RELEASE, GiveUp, Snooze, _describe, _hidden_release, _is_hidden_release, _release
from ._outcomes import _RetryPolicy, _ungrouped
from ._results import _message_fields
from ._runners import _STOP_WAIT, _Aborted, _ForeignExit, _Runner
from ._runtime import _CLEANUP_TIMEOUT
from ._scopes import _has_lost_lock
from ._transport import _Transport
from ._wakeups import _listening

# Fractions of the visibility timeout.
_RENEW_ALONG_AFTER = 1 / 4  # a job joins the renewal of others, so that staggered jobs share requests
_START_WITHIN = 2 / 3  # an older job is renewed before it starts

_LAST_SETTLE_TIMEOUT = 5  # seconds after the grace
_STALL_TIMEOUT = 2  # seconds for a settle of the first lane
_MAX_SINGLE_SETTLES = 16  # requests of the second lane
_CANCELED = (asyncio.CancelledError, _ForeignExit)  # how the end of asyncio.run shows in a request


class _Worker:
    def __init__(
        self, transport: _Transport, runner: _Runner, selection: _Selection,
        handler: Callable[[Job], Awaitable[object]], concurrency: int, visibility: Duration, retries: _RetryPolicy,
        timeout: Duration | None, grace: Duration,
    ) -> None:
        self._transport = transport
        self._runner = runner
        self._selection = selection
        self._handler = handler
        self._concurrency = concurrency
        self._visibility = _seconds("visibility", visibility)
        self._retries = retries
        self._timeout = math.inf if timeout is None else _seconds("timeout", timeout)
        self._grace = _seconds("grace", grace)
        if isinstance(concurrency, bool) or not isinstance(concurrency, int):
            raise TypeError(f"concurrency is {concurrency!r}: must be an integer")
        if concurrency < 1:
            raise ValueError(f"concurrency is {concurrency}: must be at least 1")
        if self._visibility < 1:
            raise ValueError(f"visibility is {visibility!r}: must be at least a second")
        if self._timeout == 0:
            raise ValueError("timeout must be more than zero")
        self._renewal = {"outcome": "renew", "visibility": _duration_text("visibility", visibility)}

        self._batches = _Batches(transport, selection, self._visibility, retries.max_attempts)
        self._bell = transport.runtime.bell()
        self._posted: deque[Callable[[], None]] = deque()
        # The handlers that are about to begin. Requests wait for the last one, so that all which return immediately
        # share them. Only one pop is in flight, so the parts of a split batch would keep waiting for each other.
        self._starting: set[_Delivery] = set()

        self._held: dict[_DeliveryKey, _Delivery] = {}  # those that it renews
        self._unstarted: deque[_Delivery] = deque()
        self._running: set[_Delivery] = set()  # including aborted ones
        self._occupying: set[_Delivery] = set()
        self._abort_due = math.inf  # no handler runs out of time earlier

        # A settle waits while a transaction in doubt locks any of its jobs. So a job changes to the second lane if its
        # handler has begun its own ack, or its batch has stalled. There it has its own requests, and needs no handler.
        self._main = _Lane(max_requests=1, max_jobs=_MAX_BATCH, stall_timeout=_STALL_TIMEOUT)
        self._in_doubt = _Lane(max_requests=_MAX_SINGLE_SETTLES, max_jobs=1)
        self._lanes = self._main, self._in_doubt
        self._feeds = _Feeds(selection.is_set)
        self._isolation = _Isolation(self._held.values(), self._main, self._visibility, retries.max_attempts)
        self._pop_due = math.inf  # when a pause for a suspect ends, or the feeds need attention

        self._grace_end = math.inf
        self._exit_due = math.inf
        self._is_stopping = False
        self._is_interrupted = False
        self._failure: BaseException | None = None  # ends the worker

    async def run(self) -> None:
        try:
            with _listening(self._transport.cancel, self._bell.ring):
                while self._step():
                    renewal_due = min(self._main.next_check(), self._in_doubt.next_check())
                    due = min(renewal_due, self._abort_due, self._pop_due, self._grace_end, self._exit_due)
                    await self._bell.wait(due - time.monotonic())
        finally:
            self._batches.end_pops.set()

        self._batches.end_settles.set()
        if any(lane.unsent or lane.settlements for lane in self._lanes):
            _log.warning("%s: the last jobs could not be settled, so they may run again", self._selection)
        if self._failure and not self._is_interrupted:
            raise self._failure

    def _step(self) -> bool:
        """Returns False when the worker has shut down."""
        if self._transport.canceled:
            self._stop()
        while self._posted:
            self._posted.popleft()()

        now = time.monotonic()
        if now >= self._abort_due:
            self._abort_overdue(now)
        if now >= self._grace_end:
            self._end_grace(now)
        for settlement in self._main.stalled(now):
            self._resend_singly(settlement)
        self._start_handlers(now)
        self._pop_due = math.inf
        if not self._starting or now >= min(self._main.renewal_due, self._in_doubt.renewal_due) or self._is_stopping:
            for lane in self._lanes:
                self._send_settles(lane, now)
            if not self._is_stopping:
                self._send_pop(now)
                self._send_search(now)
                self._pop_due = min(self._pop_due, self._feeds.next_check(now))

        # The call cannot return while an aborted handler has its thread, so the end of the grace has to force it out.
        has_callers_thread = self._runner.uses_caller and self._running and self._grace_end < math.inf
        if not self._is_stopping or self._held or has_callers_thread:
            return True
        if self._is_interrupted:
            self._exit_due = min(self._exit_due, now + _CLEANUP_TIMEOUT)
        return (self._feeds.has_requests() or any(lane.settlements for lane in self._lanes)) and now < self._exit_due

    def _post(self, action: Callable[[], None]) -> None:
        self._posted.append(action)
        self._bell.ring()

    # Shutting down.

    def _stop(self, failure: BaseException | None = None) -> None:
        self._failure = self._failure or failure
        if not self._is_stopping:
            self._is_stopping = True
            self._grace_end = time.monotonic() + self._grace
            self._batches.end_pops.set()

    def interrupt(self, waits_for_handlers: bool) -> None:
        def abort() -> None:
            self._stop()
            if waits_for_handlers:
                for delivery in self._running:
                    self._abort(delivery, is_forced=True)
            else:
                self._end_grace(time.monotonic())

        self._is_interrupted = True
        self._post(abort)

    def _end_grace(self, now: float) -> None:
        self._grace_end = math.inf
        for delivery in list(self._held.values()):
            if delivery.execution and not delivery.is_decided and not self._is_interrupted:
                _log.warning("%s is aborted, because the grace period has ended", self._attempt_name(delivery.job))
            self._decide(delivery, _RELEASE, wait=_STOP_WAIT)
        self._exit_due = min(self._exit_due, now + (_STOP_WAIT if self._held else 0) + _LAST_SETTLE_TIMEOUT)
        for delivery in self._running:
            self._abort(delivery, is_forced=True)

    # Popping.

    def _send_search(self, now: float) -> None:
        found = None

        async def search() -> None:
            nonlocal found
            found = await self._batches.search()

        def end(error: BaseException | None) -> None:
            self._feeds.end_search(found, time.monotonic())
            self._check_request(error)

        if self._feeds.begin_search(now):
            self._runner.start_request(search, lambda error: self._post(partial(end, error)))

    def _send_pop(self, now: float) -> None:
        if (pause_end := self._isolation.pause_end(now)) is not None:
            self._pop_due = pause_end
            return
        count = min(self._concurrency - len(self._occupying), _MAX_BATCH)
        is_backed_up = self._main.has_failed or len(self._in_doubt.unsent) >= _MAX_BATCH
        feed = self._feeds.begin_pop(now) if count > 0 and not is_backed_up else None
        if feed is None:
            return
        source, popped = feed.source, _Popped()

        async def pop() -> None:
            nonlocal popped
            popped = await self._batches.pop(count, source)

        def end(feed: _Feed, error: BaseException | None) -> None:
            self._check_request(error)
            self._receive(feed, count, popped)

        self._runner.start_request(pop, lambda error: self._post(partial(end, feed, error)))

    def _check_request(self, error: BaseException | None) -> None:
        if error and not isinstance(error, _CANCELED):
            self._stop(error)

    def _receive(self, feed: _Feed, count: int, popped: _Popped) -> None:
        now = time.monotonic()
        has_more = len(popped.messages) == count and popped.shard == feed.shard
        has_handlers = self._feeds.end_pop(feed, bool(popped.messages), has_more, now)
        for message in popped.messages:
            job = Job(**_message_fields(message), queue=message["queue"])
            delivery = _Delivery(job, now, popped.taken, bool(message.get("alone")), self._main, popped.shard)
            release = None if has_handlers else _RELEASE
            if has_handlers and delivery.is_alone and not self._is_stopping:
                release = self._isolation.admit(now)
                if release and not _is_hidden_release(release):
                    self._feeds.keep_turn(feed)

            self._held[delivery.key] = delivery
            self._occupying.add(delivery)
            self._main.renewal_due = min(self._main.renewal_due, popped.taken + self._visibility * _RENEW_AFTER)
            if release:
                self._decide(delivery, release)
            else:
                self._unstarted.append(delivery)

    # Handling.

    def _start_handlers(self, now: float) -> None:
        while self._unstarted:
            delivery = self._unstarted[0]
            if self._is_stopping:
                self._decide(delivery, _RELEASE)
            elif delivery.key in self._held:
                if now >= delivery.renewed + self._visibility * _START_WITHIN:
                    return
                self._start(delivery)
            self._unstarted.popleft()

    def _start(self, delivery: _Delivery) -> None:
        self._extend_claim(delivery)
        self._running.add(delivery)
        self._starting.add(delivery)
        work, done = partial(self._handle, delivery), partial(self._report, delivery)
        delivery.execution = self._runner.start_handler(work, done)

    def _extend_claim(self, delivery: _Delivery) -> None:
        """The job turns lost by the clock, even if its handler blocks this loop."""
        if not delivery.job.lost:
            delivery.abort_at = min(delivery.renewed + self._visibility * _LOST_AFTER, delivery.limit)
            delivery.job._claim.set_deadline(delivery.abort_at)
            self._abort_due = min(self._abort_due, delivery.abort_at)

    async def _handle(self, delivery: _Delivery) -> None:
        """The time limit begins only here, because an earlier handler may have blocked the event loop."""
        delivery.has_begun = not delivery.job.lost
        if delivery.has_begun and self._timeout < math.inf:
            delivery.limit = time.monotonic() + self._timeout
            delivery.job._claim.set_deadline(min(delivery.abort_at, delivery.limit))
            self._posted.append(partial(self._watch_limit, delivery))
        self._note_started(delivery)
        if delivery.has_begun:
            await self._handler(delivery.job)

    def _watch_limit(self, delivery: _Delivery) -> None:
        delivery.abort_at = min(delivery.abort_at, delivery.limit)
        self._abort_due = min(self._abort_due, delivery.abort_at)

    def _note_started(self, delivery: _Delivery) -> None:
        self._starting.discard(delivery)
        if not self._starting:
            self._bell.ring()

    def _report(self, delivery: _Delivery, error: BaseException | None) -> None:
        """Runs in the handler's context, for the sake of logging filters, and because describing runs user code."""
        job, outcome = delivery.job, None
        is_lost = job.lost
        try:
            if error is not None:
                outcome = self._outcome_of(job, error, is_lost)
            elif not is_lost:
                outcome = _ACK
        finally:
            self._posted.append(partial(self._finish, delivery, outcome, error))
            self._note_started(delivery)  # it may have been aborted before its start

    def _outcome_of(self, job: Job, error: BaseException, is_lost: bool) -> Json | None:
        """Returns None if the loop decides, because the handler was aborted."""
        cause = _ungrouped(error)
        if isinstance(cause, Snooze):
            return None if is_lost else {**_RELEASE, "delay": cause._delay}
        if isinstance(error, KeyboardInterrupt):
            return _RELEASE
        if isinstance(cause, Error) and cause.reason == "fenced" and _has_lost_lock():
            # The worker has lost the lock around it, and would use up the attempts of all jobs.
            self._post(partial(self._stop, cause))
            return None if is_lost else _RELEASE

        # Any job can reach sys.exit. If that excused an attempt, such a job would block its queue forever.
        is_exit = isinstance(error, SystemExit)
        is_excused = self._transport.canceled or ((self._is_stopping or self._is_interrupted) and not is_exit)
        is_expected = isinstance(error, (_Aborted, asyncio.CancelledError, SystemExit)) and (is_lost or is_excused)
        if not is_expected:
            _log.error("%s failed", self._attempt_name(job), exc_info=error)
        if is_lost:
            return None
        if is_excused:
            return _RELEASE
        if isinstance(error, _ForeignExit) and self._concurrency > 1:
            return {}  # any of the jobs may have caused it, so they expire as after a crash
        return self._retries.failure(job.attempts, _describe(error), is_final=isinstance(cause, GiveUp))

    def _finish(self, delivery: _Delivery, outcome: Json | None, error: BaseException | None) -> None:
        self._running.discard(delivery)
        delivery.execution = None
        if outcome is None:
            self._fail_overdue(delivery, time.monotonic())
        self._decide(delivery, outcome)

        if isinstance(error, KeyboardInterrupt):
            self._stop(error)
            self._end_grace(time.monotonic())
        elif error is not None and not isinstance(error, (Exception, asyncio.CancelledError, _Aborted)):
            self._stop(error)

    def _decide(self, delivery: _Delivery, outcome: Json | None, wait: float | None = None) -> None:
        """The first outcome counts. An empty one leaves the job as it is.

        The outcome of a named job lets the next run of that name start. So it waits for an aborted handler to return,
        by default for up to a visibility timeout.
        """
        claim = delivery.job._claim
        claim.set()
        if not delivery.is_decided:
            delivery.is_decided = True
            delivery.outcome = _release(delivery.is_alone) if outcome is _RELEASE else outcome

        if delivery.execution and delivery.job.name and delivery.outcome and not claim.settled:
            delivery.send_by = min(delivery.send_by, time.monotonic() + (wait or self._visibility))
            self._abort_due = min(self._abort_due, delivery.send_by)
        else:
            self._hand_over(delivery)

    def _hand_over(self, delivery: _Delivery) -> None:
        """Ends the renewals of a job and adds its outcome to the next settle, unless that has happened before."""
        claim = delivery.job._claim
        delivery.send_by = math.inf
        if self._held.pop(delivery.key, None) and delivery.outcome and not claim.settled:
            if claim.may_be_settled:
                delivery.lane = self._in_doubt
            delivery.lane.unsent[delivery] = None
        self._vacate(delivery)

    def _vacate(self, delivery: _Delivery) -> None:
        if delivery not in self._running and delivery not in self._main.unsent:
            self._occupying.discard(delivery)

    # Aborting.

    def _abort_overdue(self, now: float) -> None:
        self._abort_due = math.inf
        for delivery in self._running:
            if now >= delivery.send_by:
                if self._is_stopping:  # the cluster continues the wait
                    delivery.outcome = _hidden_release(self._visibility)
                self._hand_over(delivery)
            self._abort_due = min(self._abort_due, delivery.send_by)
            if delivery.job._claim.settled:
                continue
            if now >= delivery.abort_at:
                is_late = now >= delivery.limit
                self._fail_overdue(delivery, now)
                self._abort(delivery, is_forced=is_late)
                delivery.abort_at = math.inf if is_late else delivery.limit
            self._abort_due = min(self._abort_due, delivery.abort_at)

    def _fail_overdue(self, delivery: _Delivery, now: float) -> None:
        job = delivery.job
        if not delivery.has_begun:
            self._decide(delivery, _RELEASE)
        if delivery.is_decided:
            return
        reason = "the job was not renewed in time"
        if now >= delivery.limit:
            reason = f"the handler exceeded its time limit of {self._timeout:g}s"
        if not job._claim.settled:
            _log.error("%s failed: %s", self._attempt_name(job), reason)
        self._decide(delivery, _RELEASE if self._is_stopping else self._retries.failure(job.attempts, reason))

    def _abort(self, delivery: _Delivery, is_forced: bool) -> None:
        if delivery.execution:
            delivery.execution.abort(is_forced)

    # Settling.

    def _send_settles(self, lane: _Lane, now: float) -> None:
        while not lane.is_full():
            renewing = self._due_renewals(lane, now) if now >= lane.renewal_due else []
            finished = self._next_outcomes(lane, lane.max_jobs - len(renewing))
            if not renewing and not finished:
                lane.has_failed = False
                return

            # Each shard gets a request, so that only the jobs of an unavailable one stall.
            for shard in {delivery.shard for delivery in renewing + finished}:
                self._send_settle(lane, _on_shard(finished, shard), _on_shard(renewing, shard), now)

    def _send_settle(self, lane: _Lane, finished: list[_Delivery], renewing: list[_Delivery], now: float) -> None:
        outcomes: list[tuple[_DeliveryKey, Json]] = []
        for delivery in renewing:
            outcomes.append((delivery.key, self._renewal))
            delivery.is_renewing = True
        for delivery in finished:
            outcomes.append((delivery.key, delivery.outcome or {}))
            del lane.unsent[delivery]
            self._vacate(delivery)
        settlement = _Settlement(self._batches.new_settle(outcomes), finished, renewing, now)
        lane.settlements.append(settlement)
        self._start_settle(lane, settlement)

    def _next_outcomes(self, lane: _Lane, count: int) -> list[_Delivery]:
        finished: list[_Delivery] = []
        chars = 0
        for delivery in lane.unsent:
            if len(finished) == count or chars > _MAX_REASON_CHARS:
                break
            finished.append(delivery)
            chars += len((delivery.outcome or {}).get("reason", ""))
        return finished

    def _due_renewals(self, lane: _Lane, now: float) -> list[_Delivery]:
        held = [delivery for delivery in self._held.values() if not delivery.job._claim.settled]
        for delivery in held:
            if delivery.job._claim.may_be_settled and delivery.lane is self._main:
                delivery.lane = self._in_doubt
                self._in_doubt.renewal_due = now

        held = [delivery for delivery in held if delivery.lane is lane and not delivery.is_renewing]
        retry_due = min((d.renew_after for d in held if d.renew_after > now), default=math.inf)
        held = sorted((d for d in held if d.renew_after <= now), key=lambda delivery: delivery.renewed)
        due = []
        if held and now >= held[0].renewed + self._visibility * _RENEW_AFTER:
            due = [d for d in held[:lane.max_jobs] if now >= d.renewed + self._visibility * _RENEW_ALONG_AFTER]
        lane.renewal_due = min(retry_due, held[0].renewed + self._visibility * _RENEW_AFTER if held else math.inf)
        return due

    def _start_settle(self, lane: _Lane, settlement: _Settlement) -> None:
        async def settle() -> None:
            has_hidden_release = any(_is_hidden_release(delivery.outcome) for delivery in settlement.finished)
            keys = [delivery.key for delivery in settlement.renewing + settlement.finished]
            settlement.result = await self._batches.settle(settlement.request, keys, has_hidden_release)

        self._runner.start_request(settle, lambda error: self._post(partial(self._end_settle, lane, settlement, error)))

    def _end_settle(self, lane: _Lane, settlement: _Settlement, error: BaseException | None) -> None:
        result = settlement.result
        if settlement not in lane.settlements:
            if isinstance(result, _Settled):
                self._confirm_stalled(settlement, result)
            return
        lane.has_failed = result is None or isinstance(result, Error)
        if isinstance(error, _CANCELED):
            self._start_settle(lane, settlement)
            return

        self._leave_lane(lane, settlement)
        if error:
            self._stop(error)
            for delivery in settlement.renewing:
                self._lose(delivery, "its renewal was rejected")
        elif isinstance(result, Error):
            self._retry(lane, settlement.finished, result)
        elif result:
            self._confirm(settlement, result)

    def _leave_lane(self, lane: _Lane, settlement: _Settlement) -> None:
        lane.settlements.remove(settlement)
        for delivery in settlement.renewing:
            delivery.is_renewing = False
            self._main.renewal_due = self._in_doubt.renewal_due = -math.inf  # it may change its lane

    def _resend_singly(self, stalled: _Settlement) -> None:
        """The batch stays in flight, because the cluster may only be slow. The second lane would then not keep up."""
        self._leave_lane(self._main, stalled)
        for delivery in stalled.renewing:
            delivery.lane = self._in_doubt
        for delivery in stalled.finished:
            delivery.is_resent = True
            self._in_doubt.unsent[delivery] = None

    def _confirm_stalled(self, stalled: _Settlement, result: _Settled) -> None:
        self._confirm(stalled, result)
        for delivery in stalled.finished:
            self._in_doubt.unsent.pop(delivery, None)
        for delivery in stalled.renewing:
            self._main.renewal_due = -math.inf
            if delivery in self._in_doubt.unsent and not delivery.job._claim.may_be_settled:
                self._main.unsent[delivery] = self._in_doubt.unsent.pop(delivery)
                self._occupying.add(delivery)

    def _retry(self, lane: _Lane, finished: list[_Delivery], error: Error) -> None:
        if error.reason == "over_quota":
            # A job that cannot be requeued must not keep the worker from draining the queue. It will expire.
            # Like an ack, a release with alone needs no space.
            finished = [d for d in finished if d.outcome in (_ACK, self._renewal) or "alone" in (d.outcome or {})]
        elif error.reason == "invalid":
            # The nodes of 1.5 reject a hidden release. A renewal also keeps a name taken, but costs its job an attempt.
            for delivery in finished:
                if _is_hidden_release(delivery.outcome):
                    delivery.outcome = self._renewal if delivery.execution else _release(delivery.is_alone)
        for delivery in finished:
            delivery.is_resent = True
        lane.unsent = dict.fromkeys(finished) | lane.unsent
        if lane is self._main:
            self._occupying.update(finished)

    def _confirm(self, settlement: _Settlement, result: _Settled) -> None:
        for delivery in settlement.renewing:
            rejection = result.rejected.get(delivery.key)
            if delivery.key in result.missing:
                self._lose(delivery, "it has expired or was canceled")
            elif rejection and rejection.reason == "denied":
                self._lose(delivery, f"its renewal was rejected: {rejection}")
            elif rejection:
                _log.warning("%s could not be renewed: %s", self._attempt_name(delivery.job), rejection)
                delivery.renew_after = time.monotonic() + _OUTAGE_PAUSE
            elif settlement.sent >= delivery.renewed:  # a stalled batch can be overtaken
                delivery.renewed = settlement.sent
                delivery.lane = self._main
                if delivery.execution and delivery.key in self._held:
                    self._extend_claim(delivery)
        for delivery in settlement.finished:
            is_resent = delivery.is_resent or result.may_be_repeated
            if rejection := result.rejected.get(delivery.key):
                _log.warning("%s is left to its visibility timeout: %s", self._attempt_name(delivery.job), rejection)
            elif delivery.key in result.missing and delivery.outcome is _ACK and not is_resent:
                _log.warning("%s has succeeded, but is not in flight any more", self._attempt_name(delivery.job))

    def _lose(self, delivery: _Delivery, cause: str) -> None:
        claim = delivery.job._claim
        if delivery.key not in self._held or claim.settled:
            return
        if delivery.is_decided:
            delivery.outcome = None
            self._hand_over(delivery)
            return
        if claim.may_be_settled:
            # The handler's own ack may have overtaken the renewal, so it continues, and is awaited at a stop.
            claim.set()
            delivery.renewed = math.inf
            return
        _log.warning("%s is aborted, because %s", self._attempt_name(delivery.job), cause)
        self._decide(delivery, None)
        self._abort(delivery, is_forced=False)
        delivery.abort_at = delivery.limit

    def _attempt_name(self, job: Job) -> str:
        queue = job.queue if self._selection.is_set else self._selection.name
        return f"queue {queue!r}: attempt {job.attempts} at message {repr(job.name) if job.name else job.push_id}"


def _on_shard(deliveries: list[_Delivery], shard: int) -> list[_Delivery]:
    return [delivery for delivery in deliveries if delivery.shard == shard]
