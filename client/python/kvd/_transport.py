"""Failover, retries, deadlines and cancellation."""

import json
import math
import random
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

import kvd as _settings
from ._arguments import Duration, Json, _seconds
from ._errors import _THROTTLED, _TRANSIENT, Error, _canceled, _Inconclusive, _Misdirected, _NotSent
from ._errors import _response_error, _Silent, _TimedOut
from ._forks import _process
from ._membership import _CLUSTER_HEADER
from ._nodes import _Nodes, _OutageLog
from ._probes import _probed, _Prober, _Waiter
from ._request import _Request
from ._runtime import _CLEANUP_TIMEOUT, _TICK, _Attempt, _Event, _Read, _Response, _Runtime
from ._scopes import _scope_fences
from ._wakeups import _Flag, _listening, _pause
from ._writes import _attempt_write, _new_key_request, _request_key

# All in seconds.
_MAX_WAIT = 240  # per request; kvd allows less than five minutes
_MAX_SILENCE = 50  # per attempt of a wait; many proxies give up after a minute
_LEVEL_WAIT = 2  # for the status of a cluster, which an unreachable node delays
_WAIT_TIMEOUT = 10  # the default timeout after a wait
_PROBE_INTERVAL = 2
_PROBE_TIMEOUT = 3
_OTHER_ENDPOINTS_WAIT = 0.5  # how much longer than the first endpoint the others may take to report their cluster


@dataclass(frozen=True)
class _Transport:
    """Sends requests within some limits. Copies with other limits share the nodes and the connections."""

    nodes: _Nodes
    runtime: _Runtime
    timeout: float | None = None
    cancel: tuple[_Event, ...] = ()
    deadline: float = math.inf
    attempt_timeout: float = math.inf
    outlasts_outages: bool = False  # keeps trying while no node accepts connections
    outage_log: _OutageLog | None = None
    awaits_watches: bool = True  # a request is sent only after the start of every earlier watch

    def with_options(self, timeout: Duration | None = None, cancel: _Event | None = None) -> "_Transport":
        seconds = self.timeout if timeout is None else _seconds("timeout", timeout)
        if seconds == 0:
            raise ValueError("timeout must be more than zero")
        if cancel is not None and not hasattr(cancel, "is_set"):
            raise TypeError(f"expected a threading.Event or an asyncio.Event, not {type(cancel).__name__}")
        return replace(self, timeout=seconds, cancel=self.cancel if cancel is None else (*self.cancel, cancel))

    def within(self, seconds: float | None) -> "_Transport":
        """Gives all requests a common deadline."""
        return self if seconds is None else replace(self, deadline=min(self.deadline, time.monotonic() + seconds))

    def for_cleanup(self, seconds: float | None = _CLEANUP_TIMEOUT) -> "_Transport":
        """Returns a transport that still works after the call was canceled or has timed out."""
        return replace(self, cancel=(), deadline=math.inf).within(seconds)

    def reporting(self, subject: str) -> "_Transport":
        """Logs outages, for a wait that retries instead of raising an error. A worker's pops share its log."""
        return self if self.outage_log else replace(self, outage_log=_OutageLog(subject, self.nodes))

    @property
    def call_timeout(self) -> float:
        return self.timeout or _settings.RETRY_TIMEOUT

    @property
    def timeout_after_wait(self) -> float:
        return self.timeout or min(_WAIT_TIMEOUT, self.call_timeout)

    @property
    def canceled(self) -> bool:
        return any(event.is_set() for event in self.cancel)

    @property
    def done(self) -> bool:
        return self.canceled or time.monotonic() >= self.deadline

    async def sleep(self, seconds: float) -> None:
        if seconds > 0 and not self.done:
            await _pause(self.runtime.bell(), self.cancel, min(seconds, self.deadline - time.monotonic()))

    async def back_off(self, attempt: int, error: Error | None = None) -> None:
        """Honors the Retry-After of the error, except that a renewal must be retried before its claim expires."""
        requested = min(error._retry_at - time.monotonic(), self.attempt_timeout) if error else 0
        await self.sleep(max(requested, 0) + random.uniform(0, min(0.05 * 2 ** min(attempt, 5), 1)))

    async def call(self, method: str, path: str, body: bytes | None = None, /, **params: Any) -> Json:
        return await self.send(_Request(method, path, body, **params))

    async def send_unless(self, reason: str, request: _Request) -> Json | None:
        """Returns None if the request fails for the given reason."""
        try:
            return await self.send(request)
        except Error as error:
            if error.reason != reason:
                raise
            return None

    async def send(self, request: _Request) -> Json:
        wait = request.wait_left()
        limited = self.within(wait + (self.timeout_after_wait if wait else self.call_timeout))
        if self.awaits_watches and not request.is_renewal:
            await limited._await_watches()

        # A later retry might outlast the idempotency key.
        retrying = limited.within(wait + _settings.RETRY_TIMEOUT) if request.is_write else limited

        node, may_be_applied, attempts, unreachable = self.nodes.current, False, 0, 0
        keys = self.nodes.keys
        key_request: _Request | None = None
        has_replaced_key = has_waited = False
        failure: Error | None = None
        while not retrying.done:
            if request.needs_key():
                # After a rejection, concurrent writes may still add keys of the same origin.
                request.key = None if has_replaced_key else keys.take()
            # A client that has a key has tried to identify its cluster. A retry must equal the attempt that was sent.
            if request.is_write and not request.was_sent and (request.key or self.nodes.membership.cluster):
                request.fences = _scope_fences(request, self.nodes.membership)
            attempted = request
            # A node looks up the idempotency key only after the upload, so the upload of a retry must end in time.
            attempt = partial((retrying if may_be_applied and request.body else limited).attempt, node)
            try:
                if not request.is_write:
                    return await attempt(request)
                if request.key:
                    return await _attempt_write(keys, request, request.key, attempt)
                attempted = key_request = key_request or _new_key_request()
                request.key = await _request_key(key_request, attempt)
                continue
            except _Silent:
                may_be_applied, unreachable = request.was_sent, 0
                continue
            except Error as error:
                if error.reason == "idempotency_key_invalid" and not has_replaced_key:
                    has_replaced_key = True
                    request.key = None
                    continue
                if may_be_applied and isinstance(error, _Inconclusive):
                    raise Error("outcome_unknown", f"a retry failed: {error}") from error
                if not error.retryable:
                    raise
                failure = error

            attempts += 1
            if isinstance(failure, _TimedOut) and not attempted.wait_left():
                attempted.slow()
            if not self.canceled:
                node = self.nodes.fail_over(node)
            if isinstance(failure, _Misdirected):
                unreachable = 0  # the next attempt finds out which cluster the address leads to
            elif isinstance(failure, _NotSent):
                unreachable += 1
            else:
                unreachable = 0
                may_be_applied = request.was_sent
                has_waited = request.is_write and wait > 0

            # Only a retry can reveal the outcome of a write that was sent, so it waits for a node to return.
            awaits_node = may_be_applied or has_waited or self.outlasts_outages
            if unreachable == len(self.nodes.addresses) and not awaits_node:
                raise failure
            if awaits_node or unreachable == 0:
                await retrying.back_off(attempts - 1, failure)

        if self.canceled and not may_be_applied:
            raise _canceled()
        cause = str(failure or "timed out")
        if failure and not self.nodes.any_responded:
            cause += "; no endpoint has ever responded: check that they name the HTTP port (7402 by default), not gRPC"
        timeout_error = Error("outcome_unknown" if may_be_applied else "unavailable", cause)
        if failure:
            timeout_error.status, timeout_error._retry_at = failure.status, failure._retry_at
        raise timeout_error from failure

    async def _await_watches(self) -> None:
        for reference in list(self.nodes.starting_watches):
            if settle := reference():
                await settle(self)

    async def wait_for(
        self, wait: Duration, new_request: Callable[[float], _Request], undo: Callable[[Json], _Request]
    ) -> Json:
        """Waits for a message, or a place in the queue of a lock. undo gives back what a canceled wait has got."""
        left = _seconds("wait", wait)
        end, rounds = time.monotonic() + left, 0
        while True:
            request = new_request(min(left, _MAX_SILENCE))
            try:
                result = await self._send_or_undo(request, undo)
                if result or time.monotonic() >= end:
                    return result
            except Error as error:
                # The lock may be free, so a waiter that has lost its place gets a last try even without time left.
                lost_place = error.reason == "not_held" or (error.reason == "lease_not_found" and request.grants_lease)
                may_continue = error.reason in _TRANSIENT and time.monotonic() < end
                never_connected = isinstance(error, _NotSent) and rounds == 0
                if never_connected or not (may_continue or (lost_place and left > 0)):
                    raise
                await self.within(end - time.monotonic()).back_off(rounds, error)
            rounds += 1
            left = max(end - time.monotonic(), 0)

    async def _send_or_undo(self, request: _Request, undo: Callable[[Json], _Request]) -> Json:
        if self.canceled:
            raise _canceled()
        process = _process()
        try:
            return await self.send(request)
        except GeneratorExit:
            raise
        except BaseException as error:  # includes KeyboardInterrupt and asyncio.CancelledError
            if (isinstance(error, Error) and not self.canceled) or _process() != process:
                raise
            await self.runtime.shielded(self.for_cleanup()._undo(request, undo))
            if isinstance(error, Error):
                raise _canceled() from None
            raise

    async def _undo(self, request: _Request, undo: Callable[[Json], _Request]) -> None:
        result = request.result
        with suppress(Error):
            if result is None and request.was_sent:
                # The node may have responded just now. A retry without a wait returns that result, or ends the request.
                request.end_wait()
                result = await self.send(request)
            if result:
                await self.send(undo(result))

    async def attempt(self, node: int, request: _Request) -> Json:
        request.attempts += 1
        async with self.open(node, request) as (status, _, read):
            body = await _read_all(read)
        try:
            return {} if status == 204 else cast(Json, json.loads(body))
        except ValueError as cause:
            raise Error("network", f"the response is incomplete or not JSON: {cause}", True) from cause

    @asynccontextmanager
    async def open(self, node: int, request: _Request) -> AsyncIterator[_Response]:
        """Makes one attempt. During a wait or a patient request, silence is normal, so it probes the node."""
        membership = self.nodes.membership
        if not request.is_probe and not membership.is_verified(node):
            await self._verify_cluster(node)
        if not request.is_probe and membership.has_older_node and not membership.is_level_checked:
            membership.check_level(await self._read_level(node))

        timeout = min(self.attempt_timeout, _settings.REQUEST_TIMEOUT)
        patience = self._patience(request)
        response_due = time.monotonic() + request.wait_left() + patience + timeout
        reconnect_due = time.monotonic() + _MAX_SILENCE if request.wait_left() > _MAX_SILENCE else math.inf
        address = self.nodes.addresses[node]
        interruptions: list[Error] = []
        parts = 0

        def check() -> float:
            now = time.monotonic()
            if interruptions:
                raise interruptions[0]
            if self.canceled:
                raise Error("network", f"{address}: canceled", True)
            if now >= min(self.deadline, response_due):
                raise _TimedOut("network", f"{address}: timed out", True)
            if now >= reconnect_due:
                raise _Silent("network", f"{address}: no response yet", True)
            return min(self.deadline, response_due, reconnect_due) - now

        @asynccontextmanager
        async def blocked(wake: Callable[[], None]) -> AsyncIterator[None]:
            def interrupt(error: Error) -> None:
                interruptions.append(error)
                wake()

            async with AsyncExitStack() as stack:
                cancel = partial(interrupt, Error("network", f"{address}: canceled", True))
                stack.enter_context(_listening(self.cancel, cancel))
                if request.wait_left() or patience:
                    waiter = _Waiter(request.needs_own_connection, self.outage_log, interrupt)
                    await stack.enter_async_context(_probed(self.runtime, node, waiter, partial(self._probe_for, node)))
                yield
            if interruptions:
                raise interruptions[0]

        async def read_next() -> bytes:
            nonlocal response_due, reconnect_due, parts
            response_due, reconnect_due = time.monotonic() + timeout, math.inf
            data = await read()
            parts += 1
            # A body that keeps arriving is never checked otherwise. A short one is complete, and counts even if late.
            if data and parts > 1 and self.done:
                check()
            return data

        headers = self.nodes.headers | request.headers
        if membership.cluster:
            headers[_CLUSTER_HEADER] = membership.cluster
        if request.needs_own_connection:
            # The side that closes first keeps its port in TIME_WAIT, and a busy client could run out of ports.
            headers["Connection"] = "close"
        attempt = _Attempt(
            node, request.method, request.target(patience), headers, request.body, request.needs_own_connection,
            self.nodes.requires_loopback[node],
            connect_timeout=max(min(timeout, self.deadline - time.monotonic()), _TICK), check=check, blocked=blocked,
        )
        try:
            async with self.runtime.open(attempt) as (status, header, read):
                self.nodes.any_responded = True
                request.status = status
                request.cluster = header(_CLUSTER_HEADER)
                request.next_key = header("Next-Idempotency-Key")
                if status == 421:  # the whole cluster may have been replaced
                    membership.doubt_all()
                if status >= 300:
                    raise _response_error(status, await _read_all(read_next), header("Retry-After"))
                if self.outage_log and request.ends_outage:
                    self.outage_log.node_reached()
                yield _Response(status, header, read_next)
        except _Silent:
            raise
        except Error as error:
            if error.retryable:
                membership.doubt(node)
            if isinstance(error, _TimedOut) and not parts:
                # If a firewall has dropped this connection, each of the idle ones would cost another timeout.
                await self.runtime.close_idle(node)
            if self.outage_log and error.retryable and not self.done:
                self.outage_log.attempt_failed(node, error)
            raise

    async def _verify_cluster(self, node: int) -> None:
        """Fails unless the node belongs to the client's cluster."""
        silent = replace(self, outage_log=None)
        started = time.monotonic()
        try:
            cluster = await silent._identify(node)
            if not self.nodes.membership.admit(node, cluster):
                others = await silent._identify_others(node, _OTHER_ENDPOINTS_WAIT + time.monotonic() - started)
                self.nodes.membership.compare(node, others | {node: cluster})
        except Error as error:
            if self.outage_log and error.retryable and not self.done:
                self.outage_log.attempt_failed(node, error)
            raise

    async def _identify(self, node: int) -> str | None:
        """Returns the cluster ID that a node reports. It needs no quorum."""
        probe = _Request("GET", "/livez")
        try:
            async with self.open(node, probe) as (_, header, read):
                if header("Kvd-Node") and not header("Kvd-Feature-Level"):
                    self.nodes.membership.has_older_node = True
                await _read_all(read)
        except Error as error:
            if error.retryable or not probe.status:  # otherwise a proxy has denied the path
                raise
        return probe.cluster

    async def _read_level(self, node: int) -> int | None:
        """Returns the cluster's feature level. It is None without the view permission, or if any node is slow."""
        request = _Request("GET", "cluster")
        request.is_probe = True
        limited = replace(self, outage_log=None).within(_LEVEL_WAIT)
        with suppress(Error, ValueError, KeyError):
            async with limited.open(node, request) as (_, _, read):
                return int(json.loads(await _read_all(read))["feature_level"])
        if self.done:
            raise _NotSent("unavailable", "the node has not reported the feature level yet", True)
        return None

    async def _identify_others(self, node: int, seconds: float) -> dict[int, str | None]:
        """Returns the cluster IDs of the other nodes that respond in time."""
        limited = self.within(seconds)
        pending = set(range(len(self.nodes.addresses))) - {node}
        responses: dict[int, str | None] = {}
        all_responded = _Flag()

        async def query(other: int) -> None:
            with suppress(Error):
                responses[other] = await limited._identify(other)
            pending.remove(other)
            if not pending:
                all_responded.set()

        async with AsyncExitStack() as queries:
            for other in list(pending):
                await queries.enter_async_context(self.runtime.background(query(other)))
            if pending:
                await limited.with_options(cancel=all_responded).sleep(seconds)
        if self.done:
            raise _NotSent("unavailable", "the other endpoints have not responded yet", True)
        return responses.copy()

    def _patience(self, request: _Request) -> float:
        """Returns how many seconds the node may spend on a patient request, and otherwise 0."""
        if not request.is_patient or self.attempt_timeout < math.inf:
            return 0
        # A transaction can go on without its latch, but slow work would never finish if it had to start over.
        left = min(self.deadline - time.monotonic(), _MAX_WAIT if request.needs_own_connection else _MAX_SILENCE)
        return min(max(math.ceil(left), 1), self.call_timeout)

    async def note_progress(self, node: int, is_stalled: bool) -> None:
        """Tells the outage log how a watch is doing. Without a quorum, a node keeps reporting the same revision."""
        if is_stalled:
            with suppress(Error):
                await self._probe(node, False, [self.outage_log] if self.outage_log else [])
        elif self.outage_log:
            self.outage_log.node_reached()

    async def _probe_for(self, node: int, prober: _Prober) -> None:
        """Probes a node for as long as any attempt waits for it. The limits of the first one do not apply."""
        transport = _Transport(self.nodes, self.runtime, cancel=(prober.unused,))
        await transport.sleep(_PROBE_INTERVAL)
        while not transport.canceled:
            waiters = prober.waiters()
            own_connection = any(waiter.needs_own_connection for waiter in waiters)
            try:
                await transport._probe(node, own_connection, [w.outage_log for w in waiters if w.outage_log])
            except Error as error:
                prober.interrupt(waiters, error)
            await transport.sleep(_PROBE_INTERVAL)

    async def _probe(self, node: int, own_connection: bool, logs: Sequence[_OutageLog]) -> None:
        """Raises an error if a request should leave the node."""
        error = await self._readiness_error(node, own_connection)
        # A proxy may deny or throttle the path, which says nothing about the node.
        if error is None or not error.retryable or error.status in _THROTTLED:
            for log in logs:
                log.node_reached()
            return
        # One shard without a leader makes all nodes unready, although they still serve the other shards.
        is_unreachable = isinstance(error, _NotSent) or error.reason == "network"
        if is_unreachable or await self._is_another_ready(node):
            raise Error("network", f"{self.nodes.addresses[node]} is not ready: {error}", True) from error
        if not self.done:
            for log in logs:
                log.none_ready(error)

    async def _is_another_ready(self, node: int) -> bool:
        count = len(self.nodes.addresses)
        for step in range(1, count):
            if not self.done and await self._readiness_error((node + step) % count) is None:
                return True
        return False

    async def _readiness_error(self, node: int, own_connection: bool = False) -> Error | None:
        probe = _Request("GET", "/readyz")
        probe.needs_own_connection = own_connection
        try:
            async with replace(self, outage_log=None).within(_PROBE_TIMEOUT).open(node, probe) as (_, _, read):
                await _read_all(read)
        except Error as error:
            return error
        return None


async def _read_all(read: _Read) -> bytes:
    parts = []
    while part := await read():
        parts.append(part)
    return b"".join(parts)
