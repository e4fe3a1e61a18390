"""Queues."""

from collections.abc import Sequence
from datetime import datetime
from typing import Literal, cast

from ._arguments import Duration, Json, Value, _bytes, _delivery, _job_name, _path
from ._claims import _mark_settled, _require_not_lost
from ._keys import _Calls
from ._outcomes import _cut_reason
from ._request import _Request
from ._results import Depth, JobState, Message, _depth, _message

_MAX_QUEUES_PER_PAGE = 1000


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

    async def replace_job(
        self, queue: str, name: str, value: Value, *,
        priority: int | None = None, delay: Duration | None = None, at: datetime | None = None,
    ) -> bool:
        """Cancels any job of that name, and pushes this one. Returns False and does nothing if a worker has the job."""
        return await self._push_named(queue, name, value, {**_delivery(priority, delay, at), "replace": True})

    async def _push_named(self, queue: str, name: str, value: Value, params: Json) -> bool:
        request = _Request("POST", _path("queues", queue), _bytes(value), name=_job_name(name), **params)
        return bool((await self._transport.send(request))["pushed"])

    async def cancel_job(self, queue: str, name: str) -> bool:
        """Deletes a named job. Returns False if there is none, or if a worker has it."""
        result = await self._transport.call("POST", _path("queues", queue, "cancel"), name=_job_name(name))
        return bool(result["canceled"])

    async def job_state(self, queue: str, name: str) -> JobState:
        """Returns "none" if the name is free, "taken" if a worker has the job, and otherwise "pending"."""
        result = await self._transport.call("GET", _path("queues", queue, "job"), name=_job_name(name))
        return cast(JobState, result["state"])

    async def pop(
        self, queue: str, wait: Duration = 0, *, visibility: Duration | None = None, max_attempts: int | None = None
    ) -> Message | None:
        """Returns None if the wait ends first. The message returns after visibility (30 s) unless it is renewed."""
        path = _path("queues", queue, "pop")

        def take(wait: float) -> _Request:
            return _Request("POST", path, wait=wait, visibility=visibility, max_attempts=max_attempts)

        def give_back(message: Json) -> _Request:
            return _Request("POST", _path("queues", queue, message["id"], "release"))

        found = await self._transport.reporting(f"queue {queue!r}").wait_for(wait, take, undo=give_back)
        return _message(found) if found else None

    async def ack(self, queue: str, message: Message) -> None:
        """Deletes a delivered message. Fails with "not_taken" if another consumer has received it."""
        _require_not_lost(message)
        await self._transport.call("DELETE", _path("queues", queue, message.id))
        _mark_settled(message)

    async def nack(
        self, queue: str, message: Message, delay: Duration | None = None, *,
        max_attempts: int | None = None, reason: str = "",
    ) -> None:
        """Returns a message to its queue after the delay. After max_attempts deliveries, it becomes a dead letter.

        The dead letter keeps the first 1,024 bytes of the reason.
        """
        path = _path("queues", queue, message.id, "nack")
        body = _cut_reason(reason).encode()
        await self._give_back(message, _Request("POST", path, body, delay=delay, max_attempts=max_attempts))

    async def release(self, queue: str, message: Message) -> None:
        """Returns a message to its queue without using up an attempt."""
        await self._give_back(message, _Request("POST", _path("queues", queue, message.id, "release")))

    async def _give_back(self, message: Message, request: _Request) -> None:
        _mark_settled(message)  # even if the request fails, a worker must not acknowledge the job
        await self._transport.send(request)

    async def renew_message(self, queue: str, message: Message, visibility: Duration | None = None) -> None:
        """Restarts the visibility timeout, by default with its current length or 30 s, whichever is longer."""
        request = _Request("POST", _path("queues", queue, message.id, "renew"), visibility=visibility)
        await self._transport.send(request.renewal())

    async def cancel_message(self, queue: str, push_id: str) -> bool:
        """Returns whether the message still existed. Fails with "in_flight" while a consumer has it."""
        request = _Request("POST", _path("queues", queue, push_id, "cancel")).slow()
        return bool(await self._transport.send_unless("not_found", request))

    async def purge(self, queue: str) -> int:
        """Deletes all messages in all states, and returns their number."""
        request = _Request("POST", _path("queues", queue, "purge")).slow()
        return int((await self._transport.send(request))["purged"])

    async def depth(self, queue: str) -> Depth:
        """Returns the number of messages in each state."""
        return _depth(await self._transport.call("GET", _path("queues", queue)))

    async def queues(self, *, limit: int | None = None) -> dict[str, Depth]:
        """Returns the queues that are not empty."""
        found, _ = await self._pages("queues", "queues", limit, page_size=_MAX_QUEUES_PER_PAGE)
        return {queue["queue"]: _depth(queue) for queue in found}

    async def messages(
        self, queue: str, state: Literal["waiting", "delayed", "taken", "dead"] = "waiting", *, limit: int | None = None
    ) -> Sequence[Message]:
        """Lists messages without taking them."""
        if state not in ("waiting", "delayed", "taken", "dead"):
            raise ValueError(f"state is {state!r}: must be 'waiting', 'delayed', 'taken' or 'dead'")
        found, _ = await self._pages(_path("queues", queue, state), "messages", limit)
        return [_message(message) for message in found]

    async def retry_dead(self, queue: str, message: Message) -> None:
        """Requeues a dead letter, and resets its attempt count."""
        await self._transport.call("POST", _path("queues", queue, "dead", message.id, "retry"))

    async def drop_dead(self, queue: str, message: Message) -> None:
        """Deletes a dead letter."""
        await self._transport.call("DELETE", _path("queues", queue, "dead", message.id))
