"""Watches, which resume on any node."""

import json
import math
from collections.abc import AsyncGenerator
from contextlib import aclosing

from ._arguments import Duration, Json, _integer, _seconds
from ._errors import Error, _NotSent
from ._keys import _Calls, _span
from ._request import _Request
from ._results import Revision, _Change, _key_value
from ._runtime import _Read


class _WatchCalls(_Calls):
    async def watch(
        self, prefix: str = "", after: int | None = None, *,
        key: str | None = None, start: str | None = None, end: str | None = None,
        initial: bool = False, prev: bool = False, wait: Duration = math.inf,
    ) -> AsyncGenerator[_Change, None]:
        """Yields the changes of watch_revisions one by one."""
        revisions = self.watch_revisions(
            prefix, after, key=key, start=start, end=end, initial=initial, prev=prev, wait=wait
        )
        async with aclosing(revisions):
            async for revision in revisions:
                for change in revision.changes:
                    yield change

    async def watch_revisions(
        self, prefix: str = "", after: int | None = None, *,
        key: str | None = None, start: str | None = None, end: str | None = None,
        initial: bool = False, prev: bool = False, wait: Duration = math.inf,
    ) -> AsyncGenerator[Revision, None]:
        """Yields every later revision once, whole and in order. Once connected, it retries until a permanent error.

        With initial, the first item has all existing keys, even if there are none. With neither initial nor after, it
        starts at the first iteration, and its first items can lack part of a cross-shard transaction. The iteration
        ends after wait, or when the call is canceled.
        """
        if initial and after is not None:
            raise ValueError("after and initial are mutually exclusive")
        transport = self._transport.within(_seconds("wait", wait)).reporting(f"watch of {key or start or prefix!r}")
        params = _span(prefix, start, end) | {"key": key, "prev": prev}
        node, was_sent, attempts = transport.nodes.current, False, 0

        while not transport.done:
            attempts += 1
            position: Json = {"initial": initial} if after is None else {"revision": _integer("after", after) + 1}
            request = _Request("GET", "watch", None, **params, **position)
            try:
                async with transport.open(node, request) as (_, _, read), aclosing(_revisions(read)) as revisions:
                    was_sent = True
                    async for revision, changes in revisions:
                        await transport.note_progress(node, is_stalled=revision == after)
                        after = revision
                        if changes or initial:
                            yield Revision(revision, changes, initial)
                        initial = False
                        if transport.done:
                            return
            except _NotSent:
                if not was_sent and attempts == len(transport.nodes.addresses):
                    raise
            except Error as error:
                was_sent = True
                if not error.retryable:
                    raise
            node = transport.nodes.fail_over(node)
            await transport.back_off(2)


async def _revisions(read: _Read) -> AsyncGenerator[tuple[int, list[_Change]], None]:
    """Parses server-sent events. An ID ends a revision or the initial keys, so a part of them is never yielded."""
    rest = b""
    changes: list[_Change] = []
    while data := await read():
        *events, rest = (rest + data).split(b"\n\n")
        for event in events:
            fields = dict(line.partition(": ")[::2] for line in event.decode().split("\n"))
            payload = json.loads(fields["data"])
            if fields["event"] == "error":
                raise Error(payload["reason"], payload["message"], True)  # a permanent one recurs as a status
            if fields["event"] != "progress":
                changes.append((payload["type"], _key_value(payload)))
            if "id" in fields:
                yield int(fields["id"]), changes
                changes = []
