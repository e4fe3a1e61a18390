"""Watches, which resume on any node."""

import json
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from datetime import datetime

from ._arguments import _OMITTED, Duration, Json, _flag, _guard, _integer, _key_bytes, _nonempty, _optional
from ._arguments import _point_in_time, _seconds
from ._errors import Error, _NotSent
from ._keys import _Calls, _span
from ._request import _Request
from ._results import Revision, _Change, _key_value
from ._runtime import _Read
from ._transport import _Transport
from ._watchstart import _WatchStart


class _WatchCalls(_Calls):
    def watch(
        self, prefix: str = "", after: int | None = None, *,
        key: str = _OMITTED, start: str | None = None, end: str | None = None,
        initial: bool = False, prev: bool = False, wait: Duration = math.inf,
        since: datetime | Duration = _OMITTED, until: datetime | Duration = _OMITTED,
    ) -> AsyncGenerator[_Change, None]:
        """Yields the changes of watch_revisions one by one."""
        return _changes(self.watch_revisions(
            prefix, after, key=key, start=start, end=end, initial=initial, prev=prev, wait=wait,
            since=since, until=until,
        ))

    def watch_revisions(
        self, prefix: str = "", after: int | None = None, *,
        key: str = _OMITTED, start: str | None = None, end: str | None = None,
        initial: bool = False, prev: bool = False, wait: Duration = math.inf,
        since: datetime | Duration = _OMITTED, until: datetime | Duration = _OMITTED,
    ) -> AsyncGenerator[Revision, None]:
        """Yields every later revision once, whole and in order. Once connected, it retries until a permanent error.

        With initial, the first item has all existing keys, even if there are none. Without initial, after and since,
        it starts at this call. The iteration ends at until, after wait, or when the call is canceled. It fails instead
        if it has not delivered the initial keys or reached until by then. since and until are inclusive, and are a
        revision, a timestamp, an age or "now".
        """
        starts = bool(_flag("initial", initial)) + (after is not None) + (since is not _OMITTED)
        if starts > 1:
            raise ValueError("after, since and initial are mutually exclusive")
        after = _optional("after", after, _integer)
        if after is not None and after < 0:
            raise ValueError(f"after is {after}: must be zero or more")
        seconds = _seconds("wait", wait)
        only = _guard("key", key, _nonempty)
        transport = self._transport.reporting(f"watch of {only or start or prefix!r}")
        span = _span(prefix, start, end)
        params = span | {"key": only, "prev": _flag("prev", prev)}
        params |= {"since": _guard("since", since, _point_in_time), "until": _guard("until", until, _point_in_time)}
        if starts:
            return _stream(transport, seconds, params, after, initial, has_connected=False)

        selection = span if only is None else {"start": only, "end": _key_bytes("key", only) + b"\0"}
        beginning = _WatchStart(transport.within(seconds), selection)
        finish = transport.runtime.begin(beginning.wait)
        beginning.delay_later_requests()
        return _stream_from(beginning, finish, transport, seconds, params)


async def _changes(revisions: AsyncGenerator[Revision, None]) -> AsyncGenerator[_Change, None]:
    async with aclosing(revisions):
        async for revision in revisions:
            for change in revision.changes:
                yield change


async def _stream_from(
    beginning: _WatchStart, finish: Callable[[], Awaitable[None]], transport: _Transport, wait: float, params: Json
) -> AsyncGenerator[Revision, None]:
    transport = transport.within(wait)
    await finish()
    after = beginning.revision()
    if after is not None:
        async with aclosing(_stream(transport, wait, params, after, initial=False, has_connected=True)) as revisions:
            async for revision in revisions:
                yield revision
    elif params["until"]:
        raise _incomplete(transport, "until")


async def _stream(
    transport: _Transport, wait: float, params: Json, after: int | None, initial: bool, has_connected: bool
) -> AsyncGenerator[Revision, None]:
    transport = transport.within(wait)
    node, attempts = transport.nodes.current, 0
    while not transport.done:
        attempts += 1
        position: Json = {"initial": initial} if after is None else {"revision": after + 1, "since": None}
        request = _Request("GET", "watch", None, **{**params, **position})
        failure = None
        try:
            async with transport.open(node, request) as (_, header, read), aclosing(_revisions(read)) as revisions:
                has_connected = True
                params = {**params, "until": header("Watch-Until") or params["until"]}  # an age would move on
                async for revision, changes in revisions:
                    if revision is None:
                        return
                    await transport.note_progress(node, is_stalled=revision == after)
                    after = revision
                    if changes or initial:
                        yield Revision(revision, changes, initial)
                    initial = False
                    if transport.done:
                        break
        except _NotSent as error:
            if not error.retryable or (not has_connected and attempts == len(transport.nodes.addresses)):
                raise
        except Error as error:
            has_connected = True
            if not error.retryable:
                raise
            failure = error
        else:
            if transport.done:
                break
        node = transport.nodes.fail_over(node)
        await transport.back_off(2, failure)

    if initial:
        raise _incomplete(transport, "the end of its initial keys")
    if params["until"] and not _has_reached(after, params["until"]):
        raise _incomplete(transport, "until")


def _has_reached(after: int | None, until: str) -> bool:
    """A node has converted until to a revision, unless the watch has never connected."""
    return after is not None and until.isdigit() and after >= int(until)


def _incomplete(transport: _Transport, goal: str) -> Error:
    if transport.canceled:
        return Error("canceled", f"the watch was canceled before it reached {goal}")
    return Error("unavailable", f"the watch has timed out before it reached {goal}: pass a longer wait")


async def _revisions(read: _Read) -> AsyncGenerator[tuple[int | None, list[_Change]], None]:
    """Parses server-sent events. An ID ends a revision or the initial keys, so a part of them is never yielded.

    The revision None means that the watch has reached its end.
    """
    rest = b""
    changes: list[_Change] = []
    while data := await read():
        *events, rest = (rest + data).split(b"\n\n")
        for event in events:
            fields = dict(line.partition(": ")[::2] for line in event.decode().split("\n"))
            payload = json.loads(fields["data"])
            if fields["event"] == "error":
                raise Error(payload["reason"], payload["message"], True)  # a permanent one recurs as a status
            if fields["event"] == "end":
                yield None, []
            elif fields["event"] != "progress":
                changes.append((payload["type"], _key_value(payload)))
            if "id" in fields:
                yield int(fields["id"]), changes
                changes = []
