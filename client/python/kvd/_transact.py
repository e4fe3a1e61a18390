"""Optimistic transactions. After a conflict, a latch gives the next attempt its turn on the keys."""

import json
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from ._arguments import Json, _fences, _path
from ._batches import _MAX_BATCH
from ._commits import _CommitTransport
from ._errors import Error, _Dismissed, _Fenced, _NotSent
from ._keys import _txn_body
from ._request import _Request
from ._results import Lock, Message
from ._runtime import _T
from ._scopes import _also_within
from ._timeouts import _Attempts
from ._transaction import _TransactionState
from ._transport import _Transport


async def _transact(
    transport: _Transport, fn: Callable[[_TransactionState], Awaitable[_T]], locks: Sequence[Lock], is_async: bool
) -> _T:
    fences = _fences(locks)
    transport = transport.within(transport.call_timeout)
    attempts = _Attempts(transport)
    try:
        return await _attempt_until_commit(transport, fn, fences, is_async, attempts)
    except Error as error:
        if error.reason == "unavailable" and attempts.has_run_past_deadline():
            restated = await attempts.late_run_error()
            restated.status = error.status
            raise restated from error
        raise


async def _attempt_until_commit(
    transport: _Transport, fn: Callable[[_TransactionState], Awaitable[_T]], fences: Sequence[Json], is_async: bool,
    attempts: _Attempts,
) -> _T:
    latch = None
    while True:
        state, started = _TransactionState(transport, is_async), time.monotonic()
        try:
            result = await _run_attempt(transport, fn, state)
        except Exception as error:
            returned = time.monotonic()
            attempts.note_run(started, returned, error)
            # The reads are not from one snapshot. The exception counts only if they were consistent.
            if await _commit(transport, [], state.compares, (), latch) is not None:
                raise
        except GeneratorExit:
            raise
        except BaseException:  # KeyboardInterrupt, SystemExit or asyncio.CancelledError
            await _release_latch(transport, latch)
            raise
        else:
            returned = time.monotonic()
            attempts.note_run(started, returned)
            with state.restating_bounds(), _also_within(state.scopes):
                results = await _commit(transport, state.ops(), state.compares, fences, latch)
            if results is not None:
                state.record_commit(results)
                return result
            # A lost message fails the commit like a conflict, but no retry can help.
            # Renewing a batch is a large write, so it first retries with a latch, which rules out a conflict.
            if attempts.conflicts or len(state.acks) == 1:
                await _require_taken(transport, state.acks)

        attempts.note_conflict(state.compares)
        # Without a latch, the commit has mostly waited for its turn, and a lost client must not hold a long latch.
        took = (time.monotonic() if latch else returned) - started
        latch = await _await_turn(transport, state, took, had_latch=bool(latch))
        if not latch:
            await transport.back_off(attempts.conflicts)
        if time.monotonic() >= transport.deadline:
            await _release_latch(transport, latch)
            raise await attempts.conflict_error()


async def _run_attempt(
    transport: _Transport, fn: Callable[[_TransactionState], Awaitable[_T]], state: _TransactionState
) -> _T:
    try:
        result = await fn(state)
    finally:
        state.end()

    # A task that fn has created without awaiting it may not have started yet. This lets it make its first call.
    await transport.runtime.sleep(0)
    if state.is_unfinished:
        raise RuntimeError(
            "the function of transact has returned before its work was done, so nothing was written: "
            "wait for every read, and for every task or thread that uses the transaction"
        )
    if state.rejection:
        raise state.rejection
    await state.check_unsent_increments()
    return result


async def _commit(
    transport: _Transport, ops: Sequence[Json], compares: Sequence[Json], fences: Sequence[Json], latch: str | None
) -> list[Json] | None:
    """Returns the results of the operations, or None if a comparison has failed. It releases the latch."""
    if ops or fences or len(compares) > 1:
        request = _Request("POST", "txn", _txn_body(ops, compares, fences), latch=latch)
        sender = transport if latch else _CommitTransport(**vars(transport))
        try:
            response = await sender.send(request if ops else request.repeatable())
        except _Fenced:
            await _release_latch(transport, latch)
            raise
        return list(response.get("results") or []) if response["succeeded"] else None

    # A single read is consistent by itself.
    await _release_latch(transport, latch)
    return []


async def _require_taken(transport: _Transport, acks: Sequence[tuple[str, Message]]) -> None:
    """Renews the messages of each queue together."""
    renewals: dict[str, list[Json]] = {}
    for queue, message in acks:
        renewals.setdefault(queue, []).append({"id": message.id, "outcome": "renew"})
    for queue, jobs in renewals.items():
        for start in range(0, len(jobs), _MAX_BATCH):
            body = json.dumps({"jobs": jobs[start:start + _MAX_BATCH]}).encode()
            response = await transport.send(_Request("POST", _path("queues", queue, "settle"), body).renewal())
            if missing := response.get("missing"):
                raise Error("not_taken", f"message {missing[0]} of queue {queue!r} is not in flight")


async def _release_latch(transport: _Transport, latch: str | None) -> None:
    if latch:
        request = _Request("DELETE", _path("latches", latch)).repeatable()
        with suppress(Error):  # the latch expires
            await transport.runtime.shielded(transport.for_cleanup().send(request))


async def _await_turn(transport: _Transport, state: _TransactionState, took: float, had_latch: bool) -> str | None:
    """Returns a latch on the keys of an attempt. Correctness does not depend on it."""
    # Only the keys matter, so deletes stand in for the writes and their values.
    writes = [{"delete": {"key": key}} for key in state.writes]
    # A latch omits increments. If one did not suffice, the commit may have given it up to queue for a counter.
    increments = [{"delete": {"key": key}} if had_latch else inc.op() for key, inc in state.increments.items()]
    # Likewise, cancels stand in for replacements. Other pushes are omitted, because their caller may lack a permission.
    replaced = [op["push"] for op in state.queue_ops if op.get("push", {}).get("replace")]
    jobs: list[Json] = [{"cancel": {"queue": push["queue"], "name": push["name"]}} for push in replaced]
    jobs += [op for op in state.queue_ops if "cancel" in op]
    puts = [op["put_job"] for op in state.queue_ops if "put_job" in op]
    jobs += [{"put_job": {"queue": put["queue"], "name": put["name"], "text": ""}} for put in puts]
    body = _txn_body([*writes, *increments, *jobs], state.compares, ())
    node = transport.nodes.current
    for _ in transport.nodes.addresses:
        try:
            return await _request_latch(transport, node, body, took)
        except Error as error:
            is_node_lost = isinstance(error, _NotSent) or error.reason == "network"
            if transport.done or not is_node_lost:
                break
        node = transport.nodes.fail_over(node)
    return None


async def _request_latch(transport: _Transport, node: int, body: bytes, took: float) -> str | None:
    """Keeps its place in the queue for as long as the call may take."""
    since = None
    while not transport.done:
        request = _Request("POST", "latches", body, expected=took, since=since).repeatable().patient()
        try:
            return str((await transport.attempt(node, request))["latch"])
        except _Dismissed as dismissal:
            since = dismissal.since
    return None
