"""The revision after which a watch starts."""

import weakref
from dataclasses import replace

from ._arguments import Json
from ._errors import _TRANSIENT, Error, _NotSent
from ._request import _Request
from ._transport import _Transport


class _WatchStart:
    """Reads the current revision of the watched keys. It holds for all their shards, and every later write exceeds it.

    Whoever needs the start reads it, and the first result counts. So no task waits for one in another event loop.
    """

    def __init__(self, transport: _Transport, selection: Json) -> None:
        self._transport = transport
        self._selection = selection
        self._outcomes: list[int | Error | None] = []  # None if the watch has ended before it could start
        # The reference is weak, so that a watch that the application has dropped delays nothing.
        self._reference = weakref.WeakMethod(self.settle, transport.nodes.starting_watches.discard)

    def delay_later_requests(self) -> None:
        if not self._outcomes:
            self._transport.nodes.starting_watches.add(self._reference)

    async def settle(self, transport: _Transport) -> None:
        """Reads the revision within the limits of a later request. If that raises an Error, the start is still open."""
        await self._read(transport, self._new_request())

    async def wait(self) -> None:
        """Settles the start. Once it has reached a node, it retries for as long as the watch lasts."""
        request = self._new_request()
        while not self._outcomes:
            try:
                await self._read(self._transport, request)
            except Error as error:
                if isinstance(error, _NotSent) and not request.status:
                    self._record(error)
                else:
                    await self._transport.back_off(2, error)

    def revision(self) -> int | None:
        """Returns the outcome of a settled start."""
        outcome = self._outcomes[0]
        if isinstance(outcome, Error):
            raise outcome
        return outcome

    def _new_request(self) -> _Request:
        return _Request("GET", "keys", limit=1, keys_only=True, **self._selection)

    async def _read(self, transport: _Transport, request: _Request) -> None:
        if self._outcomes or self._transport.done:
            return self._record(None)
        try:
            self._record((await replace(transport, awaits_watches=False).send(request))["revision"])
        except Error as error:
            if error.retryable or error.reason in ("canceled", *_TRANSIENT):
                raise
            self._record(error)

    def _record(self, outcome: int | Error | None) -> None:
        self._outcomes.append(outcome)
        self._transport.nodes.starting_watches.discard(self._reference)
