"""Lets concurrent transactions share the request for their commits.

A batch carries only the first attempt of a commit. Each has its own idempotency key and fences, gets its response
without waiting for the others, and is retried alone.
"""

import copy
import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import cast

from ._arguments import Json
from ._errors import Error, _canceled, _NotSent, _response_error, _TimedOut
from ._request import _LARGE_BODY, _Request
from ._runtime import _TICK, _Bell
from ._transport import _Transport
from ._wakeups import _Flag, _listening, _wakeups

_MAX_COMMITS = 128  # kvd's limit for a batch
_MAX_COMMIT_BYTES = _LARGE_BODY - len('{"txns":[]}')  # of all entries; a larger request would need its own connection


@dataclass(eq=False, slots=True)
class _Commit:
    entry: str  # for a batch, in ASCII
    bell: _Bell
    batch: "_CommitBatch | None" = None
    # Once it is done, it has a response or a failure, or else has to be sent alone.
    is_done: bool = False
    response: Json | None = None
    failure: Error | None = None

    def finish(self, failure: Error | None = None) -> None:
        if not self.is_done:
            self.failure, self.is_done = failure, True
            self.bell.ring()


class _CommitBatch:
    def __init__(self, commits: Sequence[_Commit]) -> None:
        self._commits = commits
        self._awaited = set(commits)
        self._abandoned = _Flag()
        for commit in commits:
            commit.batch = self

    def leave(self, commit: _Commit) -> None:
        self._awaited.discard(commit)
        if not self._awaited:
            self._abandoned.set()

    async def send(self, transport: _Transport, node: int) -> None:
        """The limits of the transport belong to one caller, and do not apply."""
        address = transport.nodes.addresses[node]
        failure: Error | None = Error("network", f"{address}: the response is incomplete or not JSON", True)
        try:
            await self._exchange(_Transport(transport.nodes, transport.runtime, cancel=(self._abandoned,)), node)
        except Error as error:
            # The nodes of 1.5 lack the route, and a proxy may deny it.
            is_rejected = not error.retryable and 400 <= (error.status or 0) < 500
            failure = None if is_rejected else error
        except (ValueError, LookupError, TypeError):
            pass
        finally:
            for commit in self._commits:
                commit.finish(failure)

    async def _exchange(self, transport: _Transport, node: int) -> None:
        entries = ",".join(commit.entry for commit in self._commits)
        request = _Request("POST", "txn-batch", f'{{"txns":[{entries}]}}'.encode())
        left, rest = len(self._commits), b""
        async with transport.open(node, request) as (_, _, read):
            while part := await read():
                *lines, rest = (rest + part).split(b"\n")
                responses = [json.loads(line) for line in lines]
                for response in responses:
                    self._commits[response["index"]].response = response
                left -= len(responses)
                # The last ones wait until the connection is free, because their callers may close the client.
                if left > 0:
                    for response in responses:
                        self._commits[response["index"]].finish()


def _split_commits(commits: Sequence[_Commit]) -> Iterator[list[_Commit]]:
    part: list[_Commit] = []
    size = 0
    for commit in commits:
        size += len(commit.entry) + 1
        if part and (len(part) == _MAX_COMMITS or size > _MAX_COMMIT_BYTES):
            yield part
            part, size = [], len(commit.entry) + 1
        part.append(commit)
    if part:
        yield part


class _CommitTransport(_Transport):
    """Sends commits without a latch."""

    async def attempt(self, node: int, request: _Request) -> Json:
        is_first_attempt = request.key and "Idempotency-Retry" not in request.headers
        response = await self._share(node, request) if is_first_attempt and not request.is_patient else None
        if response is None:
            return await super().attempt(node, request)

        request.status, request.next_key = response["status"], response.get("next_idempotency_key")
        if request.status >= 300:
            raise _response_error(request.status, response["body"].encode(), None)
        return cast(Json, json.loads(response["body"]))

    async def _share(self, node: int, request: _Request) -> Json | None:
        """Returns None if the commit has to be sent alone."""
        body, key = (request.body or b"").decode(), request.headers["Idempotency-Key"]
        entry = json.dumps({"body": body, "idempotency_key": key, "fence": request.fences})
        commit = _Commit(entry, self.runtime.bell())
        group = self.runtime, self.runtime.scheduler(), node
        unsent: list[_Commit] = []
        try:
            with _wakeups.lock:
                unsent = _wakeups.commits.setdefault(group, unsent)
                unsent.append(commit)
                is_first = len(unsent) == 1

            # The first commit gathers the others, and sends all. If it is interrupted, they do so after a tick.
            if is_first:
                await self._gather(unsent)
            else:
                await commit.bell.wait(min(_TICK, self.deadline - time.monotonic()))
            if not commit.is_done and not self.done:
                self._dispatch(unsent, node)
                await self._await_response(commit)
        finally:
            with _wakeups.lock:
                is_withdrawn = commit in unsent
                if is_withdrawn:
                    unsent.remove(commit)
                if not unsent and _wakeups.commits.get(group) is unsent:
                    del _wakeups.commits[group]
            if commit.batch:
                commit.batch.leave(commit)

        if commit.response or (commit.is_done and not commit.failure):
            return commit.response
        if commit.failure:
            raise copy.copy(commit.failure)
        if is_withdrawn and self.canceled:
            raise _canceled()
        cause = f"{self.nodes.addresses[node]}: {'canceled' if self.canceled else 'timed out'}"
        raise _NotSent("unavailable", cause, True) if is_withdrawn else _TimedOut("network", cause, True)

    async def _gather(self, unsent: list[_Commit]) -> None:
        """Lets the other threads or tasks run for as long as that adds commits. It waits for no response."""
        count = 0
        while count < len(unsent) < _MAX_COMMITS:
            count = len(unsent)
            await self.runtime.sleep(0)

    def _dispatch(self, unsent: list[_Commit], node: int) -> None:
        with _wakeups.lock:
            commits = unsent.copy()
            unsent.clear()
        try:
            for part in _split_commits(commits):
                if len(part) == 1:
                    part[0].finish()
                else:
                    self.runtime.spawn(_CommitBatch(part).send(self, node))
        except BaseException:
            for commit in commits:
                commit.finish(Error("network", "the sender of its batch was interrupted", True))
            raise

    async def _await_response(self, commit: _Commit) -> None:
        if commit.is_done:
            return
        with _listening(self.cancel, commit.bell.ring):
            while not commit.is_done and not self.done:
                await commit.bell.wait(self.deadline - time.monotonic())
