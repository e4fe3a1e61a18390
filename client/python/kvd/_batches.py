"""The requests of a worker: one pops many jobs, one settles many, and one finds a shard with jobs under a prefix."""

import json
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

import kvd as _settings
from ._arguments import Json, _flag, _max_in_flight, _path, _process_name
from ._claims import _RENEWAL_TIMEOUT
from ._errors import _TRANSIENT, Error, _explain_old_node
from ._nodes import _log, _OutageLog
from ._outcomes import _release
from ._request import _Request
from ._transport import _MAX_SILENCE, _Transport
from ._wakeups import _Flag

_MAX_BATCH = 1000
# Per settle. At up to 6 bytes each in JSON, it stays below the 1 MiB that nginx accepts by default.
_MAX_REASON_CHARS = 128 << 10
_OUTAGE_PAUSE = 1  # seconds

_DeliveryKey = tuple[str, str]  # a queue, and an ID that is unique only there


@dataclass(frozen=True)
class _Selection:
    """The jobs that a worker takes."""

    name: str
    is_set: bool  # the name is a prefix
    dead: bool
    max_in_flight: int | None

    def __str__(self) -> str:
        return f"queues under {self.name!r}" if self.is_set else f"queue {self.name!r}"


@dataclass(frozen=True)
class _Popped:
    messages: Sequence[Json] = ()  # each with its queue
    taken: float = 0  # no later than the start of their visibility timeout
    shard: int = 0


@dataclass(frozen=True)
class _Settled:
    missing: set[_DeliveryKey]  # not taken any more
    rejected: dict[_DeliveryKey, Error]  # by one queue of a set, which must not affect the others
    may_be_repeated: bool  # an earlier attempt may have ended the missing ones


class _Batches:
    """Its requests outlast outages. They raise only permanent errors."""

    def __init__(
        self, transport: _Transport, selection: _Selection, visibility: float, max_attempts: int | None
    ) -> None:
        self._selection = selection
        self._is_set = bool(_flag("as_prefix", selection.is_set))
        self._path = _path("queue-sets" if self._is_set else "queues", selection.name)
        self._dead = _flag("dead", selection.dead)
        self._selector = {"dead": self._dead, "max_in_flight": _max_in_flight(selection.max_in_flight)}
        self._pop_params = {"visibility": visibility, "max_attempts": max_attempts, **self._selector}
        self._worker = _process_name()
        self._outage_log = _OutageLog(str(selection), transport.nodes)
        self.end_pops = _Flag()
        self.end_settles = _Flag()

        transport = replace(transport, outage_log=self._outage_log)
        self._pops = transport.with_options(cancel=self.end_pops)
        # A hung node must leave time to renew on another one. A large batch may need a second, even on a healthy node.
        limit = max(visibility * _RENEWAL_TIMEOUT, 1)
        self._settles = replace(
            transport, cancel=(self.end_settles,), outlasts_outages=True, awaits_watches=False,
            attempt_timeout=limit if limit < _settings.REQUEST_TIMEOUT else math.inf,
        )

    async def search(self) -> tuple[int, int] | None:
        """Waits once for a shard with a job under the prefix, and returns it with its source."""
        request = _Request("GET", f"{self._path}/source", wait=_MAX_SILENCE, **self._selector)
        try:
            found = await self._pops.send(request)
        except Error as error:
            await self._outlast(self._pops, error)
            return None
        return (found["shard"], found["source"]) if found else None

    async def pop(self, count: int, source: int | None) -> _Popped:
        """Waits for the messages of a single queue, but not for those of a source. After an error, it returns none."""
        sent = 0.0

        def take(wait: float) -> _Request:
            nonlocal sent
            sent = time.monotonic()
            params = {"count": count, "worker": self._worker, **self._pop_params}
            if self._is_set:
                return _Request("POST", f"{self._path}/pop", source=source, **params)
            return _Request("POST", f"{self._path}/batch/pop", wait=wait, **params)

        def give_back(response: Json) -> _Request:
            messages = self._messages_of(response)
            return self.new_settle([((m["queue"], m["id"]), _release(bool(m.get("alone")))) for m in messages])

        try:
            response = await self._pops.wait_for(0 if self._is_set else math.inf, take, undo=give_back)
        except Error as error:
            await self._outlast(self._pops, error)
            return _Popped()
        taken = sent + response.get("waited_ms", 0) / 1000
        return _Popped(self._messages_of(response), taken, response.get("shard", 0))

    def _messages_of(self, response: Json) -> list[Json]:
        """A pop of one queue's dead letters names its companion."""
        queue = response.get("queue") or self._selection.name
        return [{"queue": queue, **message} for message in response.get("messages", ())]

    def new_settle(self, outcomes: Sequence[tuple[_DeliveryKey, Json]]) -> _Request:
        jobs = [({"queue": q, "id": id} if self._is_set else {"id": id}) | outcome for (q, id), outcome in outcomes]
        body = json.dumps({"jobs": jobs}, separators=(",", ":"), ensure_ascii=False).encode()
        if self._is_set:
            request = _Request("POST", f"{self._path}/settle", body, worker=self._worker, dead=self._dead).repeatable()
        else:
            (queue, _), _ = outcomes[0]
            request = _Request("POST", _path("queues", queue, "settle"), body, worker=self._worker)
        return request.renewal() if all(job["outcome"] == "renew" for job in jobs) else request

    async def settle(
        self, request: _Request, keys: Sequence[_DeliveryKey], has_hidden_release: bool
    ) -> _Settled | Error:
        """keys are in the order of the request. It returns an error that is not permanent."""
        try:
            response = await self._settles.send(request)
        except Error as error:
            if has_hidden_release and error.reason == "invalid" and not self._is_set:  # see _Worker._retry
                await self._settles.sleep(_OUTAGE_PAUSE)
            else:
                await self._outlast(self._settles, error)
            return error

        missing = set(response.get("missing") or ())
        if not self._is_set:
            return _Settled({key for key in keys if key[1] in missing}, {}, may_be_repeated=False)
        rejected = {keys[r["index"]]: Error(r["reason"], r["message"]) for r in response.get("rejected") or ()}
        return _Settled({keys[index] for index in missing}, rejected, may_be_repeated=request.attempts > 1)

    async def _outlast(self, transport: _Transport, error: Error) -> None:
        if transport.canceled:
            return
        if error.reason == "answer_lost":
            _log.warning("%s: %s", self._selection, error)
        elif error.reason in (*_TRANSIENT, "over_quota") or error.status == 500:
            self._outage_log.report("a request has failed", error)
        else:
            _explain_old_node(error)
            raise error
        await transport.sleep(max(_OUTAGE_PAUSE, error._retry_at - time.monotonic()))
