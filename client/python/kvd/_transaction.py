"""One attempt of a transaction: its reads, and the writes that it buffers for the commit."""

import functools
import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime
from typing import Any, Concatenate, ParamSpec, TypeVar

from ._arguments import _OMITTED, Duration, Json, Value, _bytes, _canonical_key, _delivery, _distinct_keys, _flag
from ._arguments import _guard, _integer, _key_bytes, _nonempty, _seconds, _txn_item, _without_none
from ._claims import _mark_settled, _queue_of, _require_not_lost
from ._counters import _Increment
from ._deferred import Deferred
from ._errors import Error
from ._keys import _KeyCalls, _check_size, _expiry, _limit
from ._ranges import _KeyRange
from ._results import JobInfo, JobState, KeyValue, Message
from ._runtime import _T, _run
from ._scopes import _effective_scopes, _Scope
from ._sharedreads import _SharedReads
from ._transport import _Transport
from ._txjobs import _JobName, _TransactionJobs, _checked_job, _checked_jobs

_Arguments = ParamSpec("_Arguments")
_Tx = TypeVar("_Tx", bound="_Writes")


class _TransactionState:
    """One attempt. Each read becomes a comparison, so the commit fails if anything has changed since."""

    def __init__(self, transport: _Transport, is_async: bool) -> None:
        self.keys = _KeyCalls(transport)
        self.known: dict[str, KeyValue | None] = {}  # what the attempt has read or written, before self.increments
        self.compares: list[Json] = []
        self.writes: dict[str, Json] = {}
        self.increments: dict[str, _Increment] = {}  # of keys that are not in writes
        self._overwritten: list[_Increment] = []  # a write has replaced them, but their bounds must still hold
        self.rejection: Exception | None = None  # of a call; it fails the attempt even if the function catches it
        self.queue_ops: list[Json] = []
        self.named_pushes: dict[int, Deferred[Any]] = {}  # and puts, by their index in queue_ops
        self.sums: list[Deferred[int]] = []
        self._stored = _SharedReads(self._fetch, is_async)
        self.jobs = _TransactionJobs(transport, self.compares, is_async)
        self.acks: list[tuple[str, Message]] = []
        self.scopes: dict[_Scope, None] = {}  # of the writes, in order
        self._lock = threading.Lock()  # orders the calls of other threads before or after the end
        self._reads: list[Coroutine[Any, Any, Any]] = []
        self._has_ended = False
        self.is_unfinished = False  # the function has left work behind, so its writes may be incomplete

    @contextmanager
    def active(self, is_write: bool = True) -> Iterator["_TransactionState"]:
        with self._lock:
            if self._has_ended:
                self.is_unfinished = True
                raise RuntimeError("the transaction has ended: use it only until its function returns")
            if is_write:
                self.scopes |= dict.fromkeys(_effective_scopes())
            yield self

    @contextmanager
    def rejecting(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self.rejection = self.rejection or error
            raise

    @contextmanager
    def restating_bounds(self) -> Iterator[None]:
        """A node knows only the shifted bounds of merged increments, which would mean nothing to the caller."""
        try:
            yield
        except Error as error:
            increment = self.increments.get(error.key or "")
            if increment and increment.given:
                restated = increment.out_of_bounds()
                restated.status = error.status
                raise restated from None
            raise

    def read(self, call: Callable[[], Awaitable[_T]]) -> Coroutine[Any, Any, _T]:
        """A read is pending from its call, even if it is never awaited."""

        async def run() -> _T:
            with self.rejecting():
                result = await call()
                self.check_size()
                return result

        with self.active(is_write=False):
            read = run()
            self._reads.append(read)
        return read

    def check_size(self) -> None:
        """Stops an attempt that cannot commit before it reads any more."""
        _check_size(len(self.writes) + len(self.increments) + len(self.queue_ops), "operations")
        _check_size(len(self.compares), "reads")

    def end(self) -> None:
        with self._lock:
            self._has_ended = True
            self.is_unfinished = any(inspect.getcoroutinestate(read) != inspect.CORO_CLOSED for read in self._reads)

    async def get(self, key: str) -> KeyValue | None:
        return (await self.get_many([key])).get(key)

    async def get_many(self, keys: Sequence[str]) -> dict[str, KeyValue]:
        _check_size(len(keys), "keys")
        unknown = [key for key in keys if key not in self.known]
        if unknown:
            for key, kv in zip(unknown, await self._stored.read(unknown)):
                self.known.setdefault(key, kv)

        found = {key: self.known[key] for key in keys}
        found |= {key: self.increments[key].applied_to(kv) for key, kv in found.items() if key in self.increments}
        return {key: kv for key, kv in found.items() if kv}

    async def _fetch(self, keys: list[str]) -> list[KeyValue | None]:
        _check_size(len(self.compares) + len(keys), "reads")
        if len(keys) == 1:
            stored = [await self.keys.get(keys[0])]
        else:
            found = await self.keys.get_many(keys)
            stored = [found.get(key) for key in keys]
        self.compares += [{"key": key, "mod_revision": kv.revision if kv else 0} for key, kv in zip(keys, stored)]
        return stored

    async def scan(self, keys: _KeyRange, limit: int | None, reverse: bool, keys_only: bool) -> Sequence[KeyValue]:
        if keys.is_empty():
            return []
        await self.get_many([key for key in self.increments if key in keys])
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
        if keys_only:
            return [replace(kv, value=b"") for kv in found]

        # The comparison covers only this part of the listing.
        for kv in listing.kvs:
            if kv.key in read:
                self._stored.remember(kv.key, kv)
        return found

    def add_job_op(self, job: _JobName, kind: str, fields: Json) -> int:
        """Returns the index of the operation."""
        op = _txn_item({kind: {"queue": job[0], "name": job[1], **fields}})
        with self.active():
            index = len(self.queue_ops)
            self.queue_ops.append(op)
            self.jobs.note(index, job, "cancel running" if fields.get("running") else kind)
        return index

    async def will_cancel(self, index: int, job: _JobName, running: bool) -> bool:
        [state] = await self.jobs.states_before(index, [job])
        return state == "pending" or (running and state == "taken")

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
        stored = await self._stored.read([increment.key for increment in self._overwritten])
        for increment, kv in zip(self._overwritten, stored):
            increment.applied_to(kv)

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
            elif "put_job" in results[index]:
                pushed._value = results[index]["put_job"]["found"]
            pushed._is_committed = True


def _operation(method: Callable[Concatenate[_Tx, _Arguments], _T]) -> Callable[Concatenate[_Tx, _Arguments], _T]:
    """Makes any failure of a method fail the attempt, including one that is due to an unknown option."""

    def operation(tx: _Tx, /, *args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _T:
        with tx._state.rejecting():
            result = method(tx, *args, **kwargs)
            tx._state.check_size()
            return result

    functools.update_wrapper(operation, method)
    return operation


class _Writes:
    def __init__(self, state: _TransactionState) -> None:
        self._state = state

    @_operation
    def put(
        self, key: str, value: Value, ttl: Duration | None = None, *, keep_ttl: bool = False, lease: str = _OMITTED
    ) -> None:
        """Writes a key at the commit."""
        key, data = _canonical_key(key), _bytes(value)
        expiry = _expiry(ttl, keep_ttl, lease)
        with self._state.active() as state:
            if keep_ttl and key in state.increments and state.increments[key].expiry:
                raise _ttl_conflict(key)
            if expiry == {"keep_ttl": True} and key in state.writes:
                # Only the last write of a key is sent, so it inherits the TTL that it is meant to keep.
                expiry = state.written_expiry(key)
            state.write(key, {"put": {"key": key, "value": data, **expiry}}, KeyValue(key, data, 0))

    @_operation
    def delete(self, key: str) -> None:
        """Deletes a key at the commit."""
        key = _canonical_key(key)
        with self._state.active() as state:
            state.write(key, {"delete": {"key": key}}, None)

    @_operation
    def increment(
        self, key: str, delta: int = 1, *, min: int = _OMITTED, max: int = _OMITTED,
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
            floor=_guard("min", min, _integer),
            ceiling=_guard("max", max, _integer),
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
        push = {"queue": _nonempty("queue", queue), "value": _bytes(value), **_delivery(priority, delay, at)}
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

    @_operation
    def put_job(
        self, queue: str, name: str, value: Value, *,
        priority: int | None = None, delay: Duration | None = None, at: datetime | None = None,
    ) -> Deferred[JobState]:
        """Calls Client.put_job at the commit. The result is the state that it has found."""
        fields = {"value": _bytes(value), **_delivery(priority, delay, at)}
        index = self._state.add_job_op(_checked_job(queue, name), "put_job", fields)
        found = self._state.named_pushes[index] = Deferred[JobState]()
        return found

    def _push_named(self, queue: str, name: str, value: Value, options: Json) -> Deferred[bool]:
        index = self._state.add_job_op(_checked_job(queue, name), "push", {"value": _bytes(value), **options})
        pushed = self._state.named_pushes[index] = Deferred[bool]()
        return pushed

    @_operation
    def ack(self, queue: str, message: Message) -> None:
        """Acknowledges a message at the commit, which fails with "not_taken" if another consumer has received it."""
        with self._state.active() as state:
            _require_not_lost(message)
            queue = _queue_of(_nonempty("queue", queue), message)
            state.queue_ops.append({"ack": {"queue": queue, "id": message.id}})
            state.jobs.note_ack(len(state.queue_ops) - 1, queue, message)
            state.acks.append((queue, message))


class AsyncTransaction(_Writes):
    """The argument of the function in AsyncClient.transact. Its reads see its own writes, and must be awaited."""

    @_operation
    def get(self, key: str) -> Coroutine[Any, Any, KeyValue | None]:
        key = _canonical_key(key)
        return self._state.read(lambda: self._state.get(key))

    @_operation
    def get_many(self, keys: Iterable[str]) -> Coroutine[Any, Any, dict[str, KeyValue]]:
        """See Transaction.get_many."""
        distinct = _distinct_keys(keys)
        return self._state.read(lambda: self._state.get_many(distinct))

    @_operation
    def get_job(self, queue: str, name: str) -> Coroutine[Any, Any, JobInfo | None]:
        """See Transaction.get_job."""
        job, index = _checked_job(queue, name), len(self._state.queue_ops)
        return self._state.read(lambda: self._state.jobs.job_before(index, job))

    @_operation
    def job_states(self, jobs: Iterable[tuple[str, str]]) -> Coroutine[Any, Any, Sequence[JobState]]:
        """See Transaction.job_states."""
        checked, index = _checked_jobs(jobs), len(self._state.queue_ops)
        return self._state.read(lambda: self._state.jobs.states_before(index, checked))

    @_operation
    def cancel_job(self, queue: str, name: str, *, running: bool = False) -> Coroutine[Any, Any, bool]:
        """See Transaction.cancel_job."""
        job = _checked_job(queue, name)
        index = self._state.add_job_op(job, "cancel", _without_none({"running": _flag("running", running)}))
        return self._state.read(lambda: self._state.will_cancel(index, job, running))

    @_operation
    def list(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None,
        limit: int | None = None, reverse: bool = False, keys_only: bool = False,
    ) -> Coroutine[Any, Any, Sequence[KeyValue]]:
        """See Transaction.list."""
        keys, limit = _KeyRange.of(prefix, start, end), _limit(limit)
        _flag("reverse", reverse)
        _flag("keys_only", keys_only)
        return self._state.read(lambda: self._state.scan(keys, limit, reverse, keys_only))


class Transaction(_Writes):
    """The argument of the function in Client.transact. Its reads see its own writes."""

    @_operation
    def get(self, key: str) -> KeyValue | None:
        return _run(AsyncTransaction(self._state).get(key))

    @_operation
    def get_many(self, keys: Iterable[str]) -> dict[str, KeyValue]:
        """Like get for each key, but in one request. The result omits the missing keys."""
        return _run(AsyncTransaction(self._state).get_many(keys))

    @_operation
    def get_job(self, queue: str, name: str) -> JobInfo | None:
        """Like Client.get_job, but a change of the job causes a conflict. It must precede any operation on the job."""
        return _run(AsyncTransaction(self._state).get_job(queue, name))

    @_operation
    def job_states(self, jobs: Iterable[tuple[str, str]]) -> Sequence[JobState]:
        """Returns the state for each pair of a queue and a name. One request reads all, also for later cancels."""
        return _run(AsyncTransaction(self._state).job_states(jobs))

    @_operation
    def cancel_job(self, queue: str, name: str, *, running: bool = False) -> bool:
        """Returns whether the commit will delete the job. This is a read, so a pop of the job causes a conflict.

        With running, it also deletes a job that a worker has.
        """
        return _run(AsyncTransaction(self._state).cancel_job(queue, name, running=running))

    @_operation
    def list(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None,
        limit: int | None = None, reverse: bool = False, keys_only: bool = False,
    ) -> Sequence[KeyValue]:
        """Returns the keys with a prefix, from start to before end. Keys beyond the limit cannot cause a conflict.

        Without keys_only, a later get of a returned key needs no request.
        """
        tx = AsyncTransaction(self._state)
        return _run(tx.list(prefix, start=start, end=end, limit=limit, reverse=reverse, keys_only=keys_only))


def _ttl_conflict(key: str) -> ValueError:
    return ValueError(f"{key!r} has both a put with keep_ttl and an increment with a TTL: give the put a ttl instead")
