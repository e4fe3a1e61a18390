"""Optimistic transactions. After a conflict, a latch gives the next attempt its turn on the keys."""

import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from ._arguments import Duration, Json, Value, _bytes, _path, _text, _txn_item
from ._claims import _mark_settled, _require_not_lost
from ._errors import Error
from ._keys import _fences, _KeyCalls, _txn_body
from ._queues import _QueueCalls
from ._results import KeyValue, Lock, Message
from ._runtime import _T, _run
from ._transport import _Request, _Transport


class _TransactionState:
    """One attempt. Each read becomes a comparison, so the commit fails if anything has changed since."""

    def __init__(self, transport: _Transport) -> None:
        self.keys = _KeyCalls(transport)
        self.known: dict[str, KeyValue | None] = {}  # what the attempt has read or written
        self.compares: list[Json] = []
        self.writes: dict[str, Json] = {}
        self.queue_ops: list[Json] = []
        self.acks: list[tuple[str, Message]] = []


class _Writes:
    def __init__(self, state: _TransactionState) -> None:
        self._state = state

    def put(
        self, key: str, value: Value, ttl: Duration | None = None, *, keep_ttl: bool = False, lease: str | None = None
    ) -> None:
        """Writes a key at the commit."""
        put = {"key": _text("key", key), "value": _bytes(value), "ttl": ttl, "keep_ttl": keep_ttl, "lease": lease}
        if keep_ttl and ttl is None and lease is None and key in self._state.writes:
            # Only the last write of a key is sent, so it inherits the TTL that it is meant to keep.
            earlier = self._state.writes[key].get("put", {})
            put |= {name: earlier.get(name) for name in ("ttl", "keep_ttl", "lease")}
        self._state.writes[key] = _txn_item({"put": _without_none(put)})
        self._state.known[key] = KeyValue(key, _bytes(value), 0)

    def delete(self, key: str) -> None:
        """Deletes a key at the commit."""
        self._state.writes[key] = {"delete": {"key": _text("key", key)}}
        self._state.known[key] = None

    def push(self, queue: str, value: Value, *, priority: int | None = None, delay: Duration | None = None) -> None:
        """Enqueues a message at the commit."""
        push = {"queue": _text("queue", queue), "value": _bytes(value), "priority": priority, "delay": delay}
        self._state.queue_ops.append(_txn_item({"push": _without_none(push)}))

    def ack(self, queue: str, message: Message) -> None:
        """Acknowledges a message at the commit, which fails with "not_taken" if another consumer has received it."""
        _require_not_lost(message)
        self._state.queue_ops.append({"ack": {"queue": _text("queue", queue), "id": message.id}})
        self._state.acks.append((queue, message))


class AsyncTransaction(_Writes):
    """The argument of the function in AsyncClient.transact. Its reads see its own writes."""

    async def get(self, key: str) -> KeyValue | None:
        state = self._state
        if key not in state.known:
            kv = await state.keys.get(key)
            state.compares.append({"key": key, "mod_revision": kv.revision if kv else 0})
            state.known.setdefault(key, kv)
        return state.known[key]

    async def list(self, prefix: str) -> Sequence[KeyValue]:
        state = self._state
        listing = await state.keys.list(prefix)
        state.compares.append({"prefix": prefix, "none_newer": listing.revision, "count": len(listing.kvs)})
        merged = {kv.key: kv for kv in listing.kvs} | state.known
        return [kv for key, kv in sorted(merged.items()) if kv and key.startswith(prefix)]


class Transaction(_Writes):
    """The argument of the function in Client.transact. Its reads see its own writes."""

    def get(self, key: str) -> KeyValue | None:
        return _run(AsyncTransaction(self._state).get(key))

    def list(self, prefix: str) -> Sequence[KeyValue]:
        return _run(AsyncTransaction(self._state).list(prefix))


def _without_none(fields: Json) -> Json:
    return {name: value for name, value in fields.items() if value is not None}


async def _transact(
    transport: _Transport, fn: Callable[[_TransactionState], Awaitable[_T]], fences: Sequence[Lock]
) -> _T:
    _fences(fences)
    transport = transport.within(transport.call_timeout)
    latch, conflicts = None, 0
    while True:
        state, started = _TransactionState(transport), time.monotonic()
        try:
            result = await fn(state)
        except Exception:
            # The reads are not from one snapshot. The exception counts only if they were consistent.
            if await _commit(transport, [], state.compares, (), latch):
                raise
        else:
            if await _commit(transport, [*state.writes.values(), *state.queue_ops], state.compares, fences, latch):
                for _, message in state.acks:
                    _mark_settled(message)
                return result
            # A lost message fails the commit like a conflict, but no retry can help. Its renewal raises "not_taken".
            for queue, message in state.acks:
                await _QueueCalls(transport).renew_message(queue, message)

        conflicts += 1
        latch = await _await_turn(transport, state, time.monotonic() - started)
        if not latch:
            await transport.back_off(conflicts)
        if time.monotonic() >= transport.deadline:
            raise Error("conflict", f"all {conflicts} attempts have conflicted with other writers; nothing was written")


async def _commit(
    transport: _Transport, ops: Sequence[Json], compares: Sequence[Json], fences: Sequence[Lock], latch: str | None
) -> bool:
    """Returns whether the comparisons held, and releases the latch."""
    if ops or fences or len(compares) > 1:
        request = _Request("POST", "txn", _txn_body(ops, compares, fences), latch=latch)
        return bool((await transport.send(request if ops else request.repeatable()))["succeeded"])

    # A single read is consistent by itself.
    if latch:
        with suppress(Error):  # the latch expires
            await transport.for_cleanup().send(_Request("DELETE", _path("latches", latch)).repeatable())
    return True


async def _await_turn(transport: _Transport, state: _TransactionState, took: float) -> str | None:
    """Returns a latch on the keys of an attempt. Correctness does not depend on it, and older nodes have none."""
    # Only the keys matter, so deletes stand in for the writes and their values.
    writes = [{"delete": {"key": key}} for key in state.writes]
    request = _Request("POST", "latches", _txn_body(writes, state.compares, ()), expected=took).repeatable()
    try:
        return str((await transport.attempt(transport.nodes.current, request))["latch"])
    except Error:
        return None
