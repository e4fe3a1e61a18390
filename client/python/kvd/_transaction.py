"""Optimistic transactions. After a conflict, a latch gives the next attempt its turn on the keys."""

import inspect
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

from ._arguments import Duration, Json, Value, _bytes, _key_bytes, _key_text, _path, _text, _txn_item
from ._claims import _mark_settled, _require_not_lost
from ._errors import Error, _Dismissed, _NotSent
from ._keys import _fences, _KeyCalls, _limit, _txn_body
from ._queues import _QueueCalls
from ._ranges import _KeyRange
from ._request import _Request
from ._results import KeyValue, Lock, Message
from ._runtime import _T, _run
from ._transport import _Transport


class _TransactionState:
    """One attempt. Each read becomes a comparison, so the commit fails if anything has changed since."""

    def __init__(self, transport: _Transport) -> None:
        self.keys = _KeyCalls(transport)
        self.known: dict[str, KeyValue | None] = {}  # what the attempt has read or written
        self.compares: list[Json] = []
        self.writes: dict[str, Json] = {}
        self.queue_ops: list[Json] = []
        self.acks: list[tuple[str, Message]] = []
        self._lock = threading.Lock()  # orders the calls of other threads before or after the end
        self._reads: list[Coroutine[Any, Any, Any]] = []
        self._has_ended = False
        self.is_unfinished = False  # the function has left work behind, so its writes may be incomplete

    @contextmanager
    def active(self) -> Iterator["_TransactionState"]:
        with self._lock:
            if self._has_ended:
                self.is_unfinished = True
                raise RuntimeError("the transaction has ended: use it only until its function returns")
            yield self

    def read(self, call: Callable[[], Coroutine[Any, Any, _T]]) -> Coroutine[Any, Any, _T]:
        """A read is pending from its call, even if it is never awaited."""
        with self.active():
            read = call()
            self._reads.append(read)
        return read

    def end(self) -> None:
        with self._lock:
            self._has_ended = True
            self.is_unfinished = any(inspect.getcoroutinestate(read) != inspect.CORO_CLOSED for read in self._reads)

    async def get(self, key: str) -> KeyValue | None:
        if key not in self.known:
            kv = await self.keys.get(key)
            self.compares.append({"key": key, "mod_revision": kv.revision if kv else 0})
            self.known.setdefault(key, kv)
        return self.known[key]

    async def scan(self, keys: _KeyRange, limit: int | None, reverse: bool, keys_only: bool) -> Sequence[KeyValue]:
        if keys.is_empty():
            return []
        own = {key: kv for key, kv in self.known.copy().items() if key in keys}
        deleted = sum(kv is None for kv in own.values())  # each may hide one of the listed keys
        start, end = keys.bounds()
        listing = await self.keys.list(
            start=start, end=end, limit=limit and limit + deleted, reverse=reverse, keys_only=keys_only
        )

        merged = [kv for kv in ({kv.key: kv for kv in listing.kvs} | own).values() if kv]
        found = sorted(merged, key=lambda kv: _key_bytes("key", kv.key), reverse=reverse)[:limit]
        read = keys.up_to(found[-1].key, reverse) if len(found) == limit else keys

        compared = read.widened_to_text()
        start, end = compared.bounds()
        if compared == read:
            count = sum(kv.key in read for kv in listing.kvs)
        else:
            count = await self.keys.count(start=start, end=end, revision=listing.revision)
        self.compares.append({"start": start, "end": end, "none_newer": listing.revision, "count": count})
        return [replace(kv, value=b"") for kv in found] if keys_only else found


class _Writes:
    def __init__(self, state: _TransactionState) -> None:
        self._state = state

    def put(
        self, key: str, value: Value, ttl: Duration | None = None, *, keep_ttl: bool = False, lease: str | None = None
    ) -> None:
        """Writes a key at the commit."""
        key = _canonical_key(key)
        put = {"key": key, "value": _bytes(value), "ttl": ttl, "keep_ttl": keep_ttl, "lease": lease}
        with self._state.active() as state:
            if keep_ttl and ttl is None and lease is None and key in state.writes:
                # Only the last write of a key is sent, so it inherits the TTL that it is meant to keep.
                earlier = state.writes[key].get("put", {})
                put |= {name: earlier.get(name) for name in ("ttl", "keep_ttl", "lease")}
            state.writes[key] = _txn_item({"put": _without_none(put)})
            state.known[key] = KeyValue(key, _bytes(value), 0)

    def delete(self, key: str) -> None:
        """Deletes a key at the commit."""
        key = _canonical_key(key)
        with self._state.active() as state:
            state.writes[key] = {"delete": {"key": key}}
            state.known[key] = None

    def push(self, queue: str, value: Value, *, priority: int | None = None, delay: Duration | None = None) -> None:
        """Enqueues a message at the commit."""
        push = {"queue": _text("queue", queue), "value": _bytes(value), "priority": priority, "delay": delay}
        with self._state.active() as state:
            state.queue_ops.append(_txn_item({"push": _without_none(push)}))

    def ack(self, queue: str, message: Message) -> None:
        """Acknowledges a message at the commit, which fails with "not_taken" if another consumer has received it."""
        with self._state.active() as state:
            _require_not_lost(message)
            state.queue_ops.append({"ack": {"queue": _text("queue", queue), "id": message.id}})
            state.acks.append((queue, message))


class AsyncTransaction(_Writes):
    """The argument of the function in AsyncClient.transact. Its reads see its own writes, and must be awaited."""

    def get(self, key: str) -> Coroutine[Any, Any, KeyValue | None]:
        return self._state.read(lambda: self._state.get(_canonical_key(key)))

    def list(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None,
        limit: int | None = None, reverse: bool = False, keys_only: bool = False,
    ) -> Coroutine[Any, Any, Sequence[KeyValue]]:
        """See Transaction.list."""
        keys = _KeyRange.of(prefix, start, end)
        return self._state.read(lambda: self._state.scan(keys, _limit(limit), reverse, keys_only))


class Transaction(_Writes):
    """The argument of the function in Client.transact. Its reads see its own writes."""

    def get(self, key: str) -> KeyValue | None:
        return _run(AsyncTransaction(self._state).get(key))

    def list(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None,
        limit: int | None = None, reverse: bool = False, keys_only: bool = False,
    ) -> Sequence[KeyValue]:
        """Returns the keys with a prefix, from start to before end. Keys beyond the limit cannot cause a conflict."""
        tx = AsyncTransaction(self._state)
        return _run(tx.list(prefix, start=start, end=end, limit=limit, reverse=reverse, keys_only=keys_only))


def _canonical_key(key: str) -> str:
    """Returns the key as a read would name it."""
    return _key_text(_key_bytes("key", key))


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
            result = await _run_attempt(transport, fn, state)
        except Exception:
            returned = time.monotonic()
            # The reads are not from one snapshot. The exception counts only if they were consistent.
            if await _commit(transport, [], state.compares, (), latch):
                raise
        except GeneratorExit:
            raise
        except BaseException:  # KeyboardInterrupt, SystemExit or asyncio.CancelledError
            await _release_latch(transport, latch)
            raise
        else:
            returned = time.monotonic()
            if await _commit(transport, [*state.writes.values(), *state.queue_ops], state.compares, fences, latch):
                for _, message in state.acks:
                    _mark_settled(message)
                return result
            # A lost message fails the commit like a conflict, but no retry can help. Its renewal raises "not_taken".
            for queue, message in state.acks:
                await _QueueCalls(transport).renew_message(queue, message)

        conflicts += 1
        # Without a latch, the commit has mostly waited for its turn, and a lost client must not hold a long latch.
        took = (time.monotonic() if latch else returned) - started
        latch = await _await_turn(transport, state, took)
        if not latch:
            await transport.back_off(conflicts)
        if time.monotonic() >= transport.deadline:
            await _release_latch(transport, latch)
            raise Error("conflict", f"all {conflicts} attempts have conflicted with other writers; nothing was written")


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
    return result


async def _commit(
    transport: _Transport, ops: Sequence[Json], compares: Sequence[Json], fences: Sequence[Lock], latch: str | None
) -> bool:
    """Returns whether the comparisons held, and releases the latch."""
    if ops or fences or len(compares) > 1:
        request = _Request("POST", "txn", _txn_body(ops, compares, fences), latch=latch)
        return bool((await transport.send(request if ops else request.repeatable()))["succeeded"])

    # A single read is consistent by itself.
    await _release_latch(transport, latch)
    return True


async def _release_latch(transport: _Transport, latch: str | None) -> None:
    if latch:
        request = _Request("DELETE", _path("latches", latch)).repeatable()
        with suppress(Error):  # the latch expires
            await transport.runtime.shielded(transport.for_cleanup().send(request))


async def _await_turn(transport: _Transport, state: _TransactionState, took: float) -> str | None:
    """Returns a latch on the keys of an attempt. Correctness does not depend on it, and older nodes have none."""
    # Only the keys matter, so deletes stand in for the writes and their values.
    writes = [{"delete": {"key": key}} for key in state.writes]
    body = _txn_body(writes, state.compares, ())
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
    since = None  # a node of 1.3 rejects it, so only a node that has dismissed the request gets it
    while not transport.done:
        request = _Request("POST", "latches", body, expected=took, since=since).repeatable().patient()
        try:
            return str((await transport.attempt(node, request))["latch"])
        except _Dismissed as dismissal:
            since = dismissal.since
    return None
