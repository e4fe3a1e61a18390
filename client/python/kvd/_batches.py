"""The two requests of a worker: one pops many jobs, and one settles many."""

import json
import math
import time
from collections.abc import Sequence
from dataclasses import replace

import kvd as _settings
from ._arguments import Json, _flag, _path, _process_name
from ._claims import _RENEWAL_TIMEOUT
from ._errors import _TRANSIENT, Error
from ._nodes import _log, _OutageLog
from ._outcomes import _release
from ._request import _Request
from ._transport import _Transport
from ._wakeups import _Flag

_MAX_BATCH = 1000
# Per settle. At up to 6 bytes each in JSON, it stays below the 1 MiB that nginx accepts by default.
_MAX_REASON_CHARS = 128 << 10
_OUTAGE_PAUSE = 1  # seconds


class _Batches:
    """Its requests outlast outages. They raise only permanent errors."""

    def __init__(
        self, transport: _Transport, queue: str, visibility: float, max_attempts: int | None, dead: bool
    ) -> None:
        self._queue = queue
        self.source = queue  # where jobs are settled; a pop of dead letters names their companion queue
        self._pop_path = _path("queues", queue, "batch", "pop")
        self._pop_params = {"visibility": visibility, "max_attempts": max_attempts, "dead": _flag("dead", dead)}
        self._worker = _process_name()
        self._outage_log = _OutageLog(f"queue {queue!r}", transport.nodes)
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

    async def pop(self, count: int) -> tuple[Sequence[Json], float]:
        """Returns messages, and a time before their visibility timeout began. After a stop, it may return none."""
        sent = 0.0

        def take(wait: float) -> _Request:
            nonlocal sent
            sent = time.monotonic()
            return _Request(
                "POST", self._pop_path, count=min(count, _MAX_BATCH), wait=wait, worker=self._worker, **self._pop_params
            )

        def give_back(response: Json) -> _Request:
            self.source = response.get("queue") or self._queue
            return self.new_settle([{"id": m["id"], **_release(bool(m.get("alone")))} for m in response["messages"]])

        while not self._pops.canceled:
            try:
                response = await self._pops.wait_for(math.inf, take, undo=give_back)
                self.source = response.get("queue") or self._queue
                return response["messages"], sent + response.get("waited_ms", 0) / 1000
            except Error as error:
                await self._outlast(self._pops, error)
        return [], sent

    def new_settle(self, outcomes: Sequence[Json]) -> _Request:
        body = json.dumps({"jobs": outcomes}, separators=(",", ":"), ensure_ascii=False).encode()
        request = _Request("POST", _path("queues", self.source, "settle"), body, worker=self._worker)
        return request.renewal() if all(outcome["outcome"] == "renew" for outcome in outcomes) else request

    async def settle(self, request: _Request, has_hidden_release: bool) -> Sequence[str] | Error:
        """Returns the deliveries that were not taken any more, or an error that is not permanent."""
        try:
            return list((await self._settles.send(request)).get("missing") or ())
        except Error as error:
            if has_hidden_release and error.reason == "invalid":  # see _Worker._retry
                await self._settles.sleep(_OUTAGE_PAUSE)
            else:
                await self._outlast(self._settles, error)
            return error

    async def _outlast(self, transport: _Transport, error: Error) -> None:
        if transport.canceled:
            return
        if error.reason == "answer_lost":
            _log.warning("queue %r: %s", self._queue, error)
        elif error.reason in (*_TRANSIENT, "over_quota") or error.status == 500:
            self._outage_log.report("a request has failed", error)
        else:
            raise error
        await transport.sleep(max(_OUTAGE_PAUSE, error._retry_at - time.monotonic()))
