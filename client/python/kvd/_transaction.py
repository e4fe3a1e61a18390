"""One attempt of a transaction: its reads, and the writes that it buffers for the commit."""

import functools
import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime
from typing import Any, Concatenate, ParamSpec, TypeVar

from ._arguments import Duration, Json, Value, _bytes, _delivery, _integer, _job_name, _key_bytes, _key_text, _seconds
from ._arguments import _path, _text, _txn_item, _without_none
from ._claims import _mark_settled, _require_not_lost
from ._counters import _Increment
from ._deferred import Deferred
from ._keys import _KeyCalls, _limit
from ._queues import _QueueCalls
from ._ranges import _KeyRange
from ._results import JobState, KeyValue, Message
from ._runtime import _T, _run
from ._transport import _Transport

_Arguments = ParamSpec("_Arguments")
_Tx = TypeVar("_Tx", bound="_Writes")


class _TransactionState:
    """One attempt. Each read becomes a comparison, so the commit fails if anything has changed since."""

    def __init__(self, transport: _Transport) -> None:
        self._transport = transport
        self.keys = _KeyCalls(transport)
        self.queues = _QueueCalls(transport)
        self.known: dict[str, KeyValue | None] = {}  # what the attempt has read or written, before self.increments
        self.compares: list[Json] = []
        self.writes: dict[str, Json] = {}
        self.increments: dict[str, _Increment] = {}  # of keys that are not in writes
        self._overwritten: list[_Increment] = []  # a write has replaced them, but their bounds must still hold
        self.rejection: Exception | None = None  # of a call; it fails the attempt even if the function catches it
        self.queue_ops: list[Json] = []
        self.named_pushes: dict[int, Deferred[bool]] = {}  # by their index in queue_ops
        self.sums: list[Deferred[int]] = []
        self._jobs: dict[tuple[str, str], Json] = {}  # before the transaction, by queue and name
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

    @contextmanager
    def rejecting(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self.rejection = self.rejection or error
            raise

    def read(self, call: Callable[[], Awaitable[_T]]) -> Coroutine[Any, Any, _T]:
        """A read is pending from its call, even if it is never awaited."""

        async def run() -> _T:
            with self.rejecting():
                return await call()

        with self.active():
            read = run()
            self._reads.append(read)
        return read

    def end(self) -> None:
        with self._lock:
            self._has_ended = True
            self.is_unfinished = any(inspect.getcoroutinestate(read) != inspect.CORO_CLOSED for read in self._reads)

    async def get(self, key: str) -> KeyValue | None:
        if key not in self.known:
            self.known.setdefault(key, await self._get_stored(key))
        increment = self.increments.get(key)
        return increment.applied_to(self.known[key]) if increment else self.known[key]

    async def _get_stored(self, key: str) -> KeyValue | None:
        kv = await self.keys.get(key)
        self.compares.append({"key": key, "mod_revision": kv.revision if kv else 0})
        return kv

    async def scan(self, keys: _KeyRange, limit: int | None, reverse: bool, keys_only: bool) -> Sequence[KeyValue]:
        if keys.is_empty():
            return []
        own = {key: await self.get(key) for key in {*self.known, *self.increments} if key in keys}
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

    async def cancel_job(self, queue: str, name: str) -> bool:
        if (queue, name) not in self._jobs:
            job = await self._transport.call("GET", _path("queues", queue, "job"), name=_job_name(name))
            self.compares.append({"job": {"queue": queue, "name": name, "state": job["state"]}})
            self._jobs[queue, name] = job

        with self.active():
            if self._job_state(queue, name) != "pending":
                return False
            self.queue_ops.append({"cancel": {"queue": queue, "name": name}})
        return True

    def _job_state(self, queue: str, name: str) -> JobState:
        """Returns the state of a job that has been read, after the buffered operations."""
        job = self._jobs[queue, name]
        deliveries = {message.id for _, message in self.acks if message.push_id == job.get("push_id")}
        state: JobState = job["state"]
        for op in self.queue_ops:
            [(kind, fields)] = op.items()
            is_same_job = fields.get("name") == name or fields.get("id") in deliveries
            if fields["queue"] != queue or not is_same_job:
                continue
            if kind != "push":
                state = "none"
            elif state == "none":
                state = "pending"
        return state

    def write(self, key: str, op: Json, kv: KeyValue | None) -> None:
        self.writes[key] = _txn_item(op)
        self.known[key] = kv
        if key in self.increments:
            self._overwritten.append(self.increments.pop(key))

    def written_expiry(self, key: str) -> dict[str, Any]:
        put = self.writes[key].get("put", {})
        return {name: put[name] for name in ("ttl", "keep_ttl", "lease") if put.get(name)}

    def increment(self, increment: _Increment) -> None:
        key = increment.key
        if key not in self.writes:
            earlier = self.increments.get(key)
            self.increments[key] = earlier.followed_by(increment) if earlier else increment
            return

        # The transaction has written the key, so it can put the sum.
        expiry = self.written_expiry(key)
        ttl = increment.expiry.get("ensure_ttl", None if self.known[key] else increment.expiry.get("ttl"))
        if ttl and "keep_ttl" in expiry:
            raise _ttl_conflict(key)
        kv = increment.applied_to(self.known[key])
        self.write(key, {"put": {"key": key, "value": kv.value, **(expiry or _without_none({"ttl": ttl}))}}, kv)

    async def check_unsent_increments(self) -> None:
        for increment in self._overwritten:
            increment.applied_to(await self._get_stored(increment.key))

    def ops(self) -> list[Json]:
        return [*self.writes.values(), *(increment.op() for increment in self.increments.values()), *self.queue_ops]

    def record_commit(self, results: Sequence[Json]) -> None:
        """The results are in the order of ops. After a retry, some may be unavailable."""
        for _, message in self.acks:
            _mark_settled(message)

        results = results[len(self.writes):]
        for increment, result in zip(self.increments.values(), results):
            if "increment" in result:
                increment.set_sum(result["increment"]["number"])
        for total in self.sums:
            total._is_committed = True

        results = results[len(self.increments):]
        for index, pushed in self.named_pushes.items():
            if "push" in results[index]:
                pushed._value = bool(results[index]["push"]["pushed"])
            pushed._is_committed = True


def _operation(method: Callable[Concatenate[_Tx, _Arguments], _T]) -> Callable[Concatenate[_Tx, _Arguments], _T]:
    """Makes any failure of a method fail the attempt, including one that is due to an unknown option."""

    def operation(tx: _Tx, /, *args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _T:
        with tx._state.rejecting():
            return method(tx, *args, **kwargs)

    functools.update_wrapper(operation, method)
    return operation


class _Writes:
    def __init__(self, state: _TransactionState) -> None:
        self._state = state

    @_operation
    def put(
        self, key: str, value: Value, ttl: Duration | None = None, *, keep_ttl: bool = False, lease: str | None = None
    ) -> None:
        """Writes a key at the commit."""
        key = _canonical_key(key)
        put = {"key": key, "value": _bytes(value), "ttl": ttl, "keep_ttl": keep_ttl, "lease": lease}
        with self._state.active() as state:
            if keep_ttl and key in state.increments and state.increments[key].expiry:
                raise _ttl_conflict(key)
            if keep_ttl and ttl is None and lease is None and key in state.writes:
                # Only the last write of a key is sent, so it inherits the TTL that it is meant to keep.
                put |= {"keep_ttl": None, **state.written_expiry(key)}
            state.write(key, {"put": _without_none(put)}, KeyValue(key, _bytes(value), 0))

    @_operation
    def delete(self, key: str) -> None:
        """Deletes a key at the commit."""
        key = _canonical_key(key)
        with self._state.active() as state:
            state.write(key, {"delete": {"key": key}}, None)

    @_operation
    def increment(
        self, key: str, delta: int = 1, *, min: int | None = None, max: int | None = None,
        ttl: Duration | None = None, ensure_ttl: Duration | None = None,
    ) -> Deferred[int]:
        """Adds to a counter at the commit, without reading it. See Client.increment."""
        expiry = _without_none({"ttl": ttl, "ensure_ttl": ensure_ttl})
        if len(expiry) > 1:
            raise ValueError("ttl and ensure_ttl are mutually exclusive")
        total: Deferred[int] = Deferred()
        increment = _Increment(
            key=_canonical_key(key),
            delta=_integer("delta", delta),
            floor=None if min is None else _integer("min", min),
            ceiling=None if max is None else _integer("max", max),
            expiry={name: _seconds(name, duration) for name, duration in expiry.items()},
            sums=[(total, 0)],
        )
        if not increment.is_satisfiable():
            raise ValueError(f"min is {min}: must be at most max, which is {max}")

        with self._state.active() as state:
            state.increment(increment)
            state.sums.append(total)
        return total

    @_operation
    def push(
        self, queue: str, value: Value, *,
        priority: int | None = None, delay: Duration | None = None, at: datetime | None = None,
    ) -> None:
        """Enqueues a message at the commit."""
        push = {"queue": _text("queue", queue), "value": _bytes(value), **_delivery(priority, delay, at)}
        with self._state.active() as state:
            state.queue_ops.append(_txn_item({"push": push}))

    @_operation
    def push_job(
        self, queue: str, name: str, value: Value, *,
        priority: int | None = None, delay: Duration | None = None, at: datetime | None = None,
    ) -> Deferred[bool]:
        """Calls Client.push_job at the commit, which succeeds even if the name is in use."""
        return self._push_named(queue, name, value, _delivery(priority, delay, at))

    @_operation
    def replace_job(
        self, queue: str, name: str, value: Value, *,
        priority: int | None = None, delay: Duration | None = None, at: datetime | None = None,
    ) -> Deferred[bool]:
        """Calls Client.replace_job at the commit, which succeeds even if a worker has the job."""
        return self._push_named(queue, name, value, {**_delivery(priority, delay, at), "replace": True})

    def _push_named(self, queue: str, name: str, value: Value, options: Json) -> Deferred[bool]:
        push = {"queue": _text("queue", queue), "name": _job_name(name), "value": _bytes(value), **options}
        pushed: Deferred[bool] = Deferred()
        with self._state.active() as state:
            state.queue_ops.append(_txn_item({"push": push}))
            state.named_pushes[len(state.queue_ops) - 1] = pushed
        return pushed

    @_operation
    def ack(self, queue: str, message: Message) -> None:
        """Acknowledges a message at the commit, which fails with "not_taken" if another consumer has received it."""
        with self._state.active() as state:
            _require_not_lost(message)
            state.queue_ops.append({"ack": {"queue": _text("queue", queue), "id": message.id}})
            state.acks.append((queue, message))


class AsyncTransaction(_Writes):
    """The argument of the function in AsyncClient.transact. Its reads see its own writes, and must be awaited."""

    @_operation
    def get(self, key: str) -> Coroutine[Any, Any, KeyValue | None]:
        key = _canonical_key(key)
        return self._state.read(lambda: self._state.get(key))

    @_operation
    def cancel_job(self, queue: str, name: str) -> Coroutine[Any, Any, bool]:
        """See Transaction.cancel_job."""
        return self._state.read(lambda: self._state.cancel_job(queue, name))

    @_operation
    def list(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None,
        limit: int | None = None, reverse: bool = False, keys_only: bool = False,
    ) -> Coroutine[Any, Any, Sequence[KeyValue]]:
        """See Transaction.list."""
        keys, limit = _KeyRange.of(prefix, start, end), _limit(limit)
        return self._state.read(lambda: self._state.scan(keys, limit, reverse, keys_only))


class Transaction(_Writes):
    """The argument of the function in Client.transact. Its reads see its own writes."""

    @_operation
    def get(self, key: str) -> KeyValue | None:
        return _run(AsyncTransaction(self._state).get(key))

    @_operation
    def cancel_job(self, queue: str, name: str) -> bool:
        """Returns whether the commit will delete the job. This is a read, so a pop of the job causes a conflict."""
        return _run(AsyncTransaction(self._state).cancel_job(queue, name))

    @_operation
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


def _ttl_conflict(key: str) -> ValueError:
    return ValueError(f"{key!r} has both a put with keep_ttl and an increment with a TTL: give the put a ttl instead")
