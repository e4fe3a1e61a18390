"""Queues."""

import json
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Literal, cast

from ._arguments import _OMITTED, Duration, Json, Value, _bytes, _delivery, _flag, _guard, _integer, _items
from ._arguments import _job_name, _max_in_flight, _path, _process_name, _text
from ._claims import _mark_settled, _queue_of, _require_not_lost
from ._errors import Error, _explain_old_node
from ._keys import _Calls
from ._outcomes import _cut_reason
from ._request import _Request
from ._results import CancelResult, Depth, JobInfo, JobState, Message, Messages, Queues, RetryResult
from ._results import _depth, _job_info, _message

_MAX_QUEUES_PER_PAGE = 1000
_MAX_IDS = 10_000  # per request
_PURGE_LIMIT = 50_000  # messages per request, which has to end before its idempotency key expires


class _QueueCalls(_Calls):
    async def push(
        self, queue: str, value: Value, *,
        priority: int | None = None, delay: Duration | None = None, at: datetime | None = None,
    ) -> str:
        """Returns the push ID, with which the message can be canceled. The priority is 0 to 9."""
        request = _Request("POST", _path("queues", queue), _bytes(value), **_delivery(priority, delay, at))
        return str((await self._transport.send(request)).get("push_id", ""))

    async def push_job(
        self, queue: str, name: str, value: Value, *,
        priority: int | None = None, delay: Duration | None = None, at: datetime | None = None,
    ) -> bool:
        """Pushes a named message. Returns False and does nothing if one of that name is waiting, delayed or taken."""
        return await self._push_named(queue, name, value, _delivery(priority, delay, at))

    async def put_job(
        self, queue: str, name: str, value: Value, *,
        priority: int | None = None, delay: Duration | None = None, at: datetime | None = None,
    ) -> JobState:
        """Replaces a pending job of that name, or runs after a taken one. Returns the state that it has found."""
        params = _delivery(priority, delay, at)
        request = _Request("PUT", _path("queues", queue, "job"), _bytes(value), job=_job_name(name), **params)
        return cast(JobState, (await self._transport.send(request))["found"])

    async def replace_job(
        self, queue: str, name: str, value: Value, *,
        priority: int | None = None, delay: Duration | None = None, at: datetime | None = None,
    ) -> bool:
        """Cancels any job of that name, and pushes this one. Returns False and does nothing if a worker has the job."""
        return await self._push_named(queue, name, value, {**_delivery(priority, delay, at), "replace": True})

    async def _push_named(self, queue: str, name: str, value: Value, params: Json) -> bool:
        request = _Request("POST", _path("queues", queue), _bytes(value), name=_job_name(name), **params)
        return bool((await self._transport.send(request))["pushed"])

    async def cancel_job(self, queue: str, name: str, *, running: bool = False) -> bool:
        """Deletes a named job. Returns False if there is none, or if a worker has it and running is not set."""
        path = _path("queues", queue, "cancel")
        result = await self._transport.call("POST", path, name=_job_name(name), running=_flag("running", running))
        return bool(result["canceled"])

    async def get_job(self, queue: str, name: str) -> JobInfo | None:
        """Returns None if the name is free."""
        result = await self._transport.call("GET", _path("queues", queue, "job"), job=_job_name(name))
        return _found_job(result)

    async def job_state(self, queue: str, name: str) -> JobState:
        """Returns "none" if the name is free, "taken" if a worker has the job, and otherwise "pending"."""
        result = await self._transport.call("GET", _path("queues", queue, "job"), name=_job_name(name))
        return cast(JobState, result["state"])

    async def pop(
        self, queue: str, wait: Duration = 0, *,
        visibility: Duration | None = None, max_attempts: int | None = None, max_in_flight: int | None = None,
    ) -> Message | None:
        """Returns None if the wait ends first. The message returns after visibility (30 s) unless it is renewed.

        A queue seems empty while it has max_in_flight messages in flight, with all consumers together.
        """
        path = _path("queues", queue, "pop")
        limit = _max_in_flight(max_in_flight)

        def take(wait: float) -> _Request:
            return _Request(
                "POST", path, wait=wait, visibility=visibility, max_attempts=max_attempts, max_in_flight=limit,
                worker=_process_name(),
            )

        def give_back(message: Json) -> _Request:
            return _Request("POST", _path("queues", queue, message["id"], "release"))

        try:
            found = await self._transport.reporting(f"queue {queue!r}").wait_for(wait, take, undo=give_back)
        except Error as error:
            _explain_old_node(error)
            raise
        return _message(found) if found else None

    async def ack(self, queue: str, message: Message) -> None:
        """Deletes a delivered message. Fails with "not_taken" if another consumer has received it."""
        _require_not_lost(message)
        await self._transport.call("DELETE", _delivery_path(queue, message))
        _mark_settled(message)

    async def nack(
        self, queue: str, message: Message, delay: Duration | None = None, *,
        max_attempts: int | None = None, reason: str = "",
    ) -> None:
        """Returns a message to its queue after the delay. After max_attempts deliveries, it becomes a dead letter.

        The dead letter keeps the first 1,024 bytes of the reason.
        """
        path = _delivery_path(queue, message, "nack")
        body = _cut_reason(reason).encode()
        await self._give_back(message, _Request("POST", path, body, delay=delay, max_attempts=max_attempts))

    async def release(self, queue: str, message: Message) -> None:
        """Returns a message to its queue without using up an attempt."""
        await self._give_back(message, _Request("POST", _delivery_path(queue, message, "release")))

    async def _give_back(self, message: Message, request: _Request) -> None:
        _mark_settled(message)  # even if the request fails, a worker must not acknowledge the job
        await self._transport.send(request)

    async def renew_message(self, queue: str, message: Message, visibility: Duration | None = None) -> None:
        """Restarts the visibility timeout, by default with its current length or 30 s, whichever is longer."""
        request = _Request("POST", _delivery_path(queue, message, "renew"), visibility=visibility)
        await self._transport.send(request.renewal())

    async def cancel_message(self, queue: str, push_id: str, *, running: bool = False) -> bool:
        """Returns whether the message still existed. Unless running is set, a taken one fails with "in_flight"."""
        request = _Request("POST", _path("queues", queue, push_id, "cancel"), running=_flag("running", running)).slow()
        return bool(await self._transport.send_unless("not_found", request))

    async def cancel_messages(
        self, queue: str, ids: Iterable[str | Message], *, running: bool = False, up_to_revision: int = _OMITTED
    ) -> CancelResult:
        """Deletes messages, given as such, by ID or by push ID. Unless running is set, it leaves the taken ones.

        With the revision of a depth or a list as up_to_revision, it also leaves those that have changed since.
        """
        path = _path("queues", queue, "cancel")
        results = await self._bulk(path, _limited(_id_batches(ids), up_to_revision), running=_flag("running", running))
        canceled = sum(result["canceled"] for result in results)
        return CancelResult(canceled, _joined(results, "in_flight"), _joined(results, "changed"))

    async def _bulk(self, path: str, bodies: Sequence[Json], **params: object) -> list[Json]:
        transport = self._transport.within(self._transport.timeout)
        return [await transport.send(_Request("POST", path, json.dumps(b).encode(), **params).slow()) for b in bodies]

    async def pause(self, queue: str) -> None:
        """Stops deliveries until resume is called. Running jobs finish, and pushes continue."""
        await self._transport.call("POST", _path("queues", queue, "pause"))

    async def resume(self, queue: str) -> None:
        """Ends a pause."""
        await self._transport.call("POST", _path("queues", queue, "resume"))

    async def purge(self, queue: str) -> int:
        """Deletes all messages in all states, and returns their number."""
        transport = self._transport.within(self._transport.timeout)

        async def send(is_limited: bool) -> int:
            request = _Request("POST", _path("queues", queue, "purge")).slow()
            if is_limited:
                request.headers["Purge-Limit"] = str(_PURGE_LIMIT)
            return int((await transport.send(request))["purged"])

        purged = await send(is_limited=True)
        if purged < _PURGE_LIMIT:
            return purged
        # The depth bounds the number of requests, so that producers cannot prolong the purge.
        left = _depth(await transport.call("GET", _path("queues", queue)))
        for _ in range((left.waiting + left.delayed + left.taken + left.dead) // _PURGE_LIMIT):
            purged += await send(is_limited=True)
        return purged + await send(is_limited=False)

    async def depth(self, queue: str) -> Depth:
        """Returns the number of messages in each state, and why the queue is late."""
        return _depth(await self._transport.call("GET", _path("queues", queue)))

    async def queues(self, prefix: str = "", *, limit: int | None = None, token: str | None = None) -> Queues:
        """Returns the queues whose names have the prefix, unless they are empty and not paused."""
        found, last = await self._pages(
            "queues", "queues", limit,
            page_size=_MAX_QUEUES_PER_PAGE, token=token, prefix=_text("prefix", prefix) or None,
        )
        queues = Queues({queue["queue"]: _depth(queue) for queue in found})
        queues.next_token = last.get("next_token")
        return queues

    async def messages(
        self, queue: str, state: Literal["waiting", "delayed", "taken", "dead"] = "waiting", *,
        limit: int | None = None, token: str | None = None,
    ) -> Messages:
        """Lists messages without taking them. To continue after a limit, pass the result's next_token."""
        if state not in ("waiting", "delayed", "taken", "dead"):
            raise ValueError(f"state is {state!r}: must be 'waiting', 'delayed', 'taken' or 'dead'")
        found, last = await self._pages(_path("queues", queue, state), "messages", limit, token=token)
        page = Messages(map(_message, found), last.get("next_token"))
        page.revision = last["revision"] or 0
        return page

    async def retry_dead(self, queue: str, message: Message | str) -> None:
        """Requeues a dead letter, and resets its attempt count. Fails with "name_in_use" if a job has its name."""
        await self._transport.call("POST", _path("queues", queue, "dead", _id_of(message), "retry"))

    async def drop_dead(self, queue: str, message: Message | str) -> None:
        """Deletes a dead letter."""
        await self._transport.call("DELETE", _path("queues", queue, "dead", _id_of(message)))

    async def retry_dead_letters(
        self, queue: str, ids: Iterable[str | Message] | None = None, *,
        all: bool = False, up_to_revision: int = _OMITTED,
    ) -> RetryResult:
        """Requeues the given dead letters, or all. It leaves those whose name another job has.

        With the revision of a depth or a list as up_to_revision, it also leaves those that have died since.
        """
        bodies = _limited(_dead_batches(ids, all), up_to_revision)
        results = await self._bulk(_path("queues", queue, "dead", "retry"), bodies)
        return RetryResult(sum(result["count"] for result in results), _joined(results, "name_in_use"))

    async def drop_dead_letters(
        self, queue: str, ids: Iterable[str | Message] | None = None, *,
        all: bool = False, up_to_revision: int = _OMITTED,
    ) -> int:
        """Deletes the given dead letters, or all, and returns their number. It is limited like a retry."""
        bodies = _limited(_dead_batches(ids, all), up_to_revision)
        results = await self._bulk(_path("queues", queue, "dead", "drop"), bodies)
        return sum(result["count"] for result in results)


def _delivery_path(queue: str, message: Message, *action: str) -> str:
    return _path("queues", _queue_of(queue, message), message.id, *action)


def _id_of(message: Message | str) -> str:
    text = message.id if isinstance(message, Message) else message
    if not isinstance(text, str) or not text:
        raise TypeError(f"got {message!r:.64}: must be a message, or an ID that is not empty")
    return text


def _id_batches(ids: Iterable[str | Message]) -> list[Json]:
    texts = [_id_of(item) for item in _items("ids", ids)]
    return [{"ids": texts[i:i + _MAX_IDS]} for i in range(0, len(texts), _MAX_IDS)]


def _dead_batches(ids: Iterable[str | Message] | None, is_all: bool) -> list[Json]:
    if is_all is not (ids is None):
        raise ValueError("pass either ids or all=True")
    return [{"all": True}] if ids is None else _id_batches(ids)


def _limited(bodies: list[Json], up_to_revision: int) -> list[Json]:
    revision = _guard("up_to_revision", up_to_revision, _integer)
    return bodies if revision is None else [{**body, "up_to_revision": revision} for body in bodies]


def _joined(results: Sequence[Json], name: str) -> list[str]:
    return [item for result in results for item in result.get(name) or ()]


def _found_job(result: Json) -> JobInfo | None:
    if result["state"] == "none":
        return None
    if "since" not in result:
        raise Error("unsupported", "the node reports only the state of a job: upgrade it")
    return _job_info(result)
