"""The results of calls. All durations are in seconds."""

import base64
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal, TypedDict, cast, overload

from ._arguments import Json, _key_text
from ._runtime import _T


@dataclass(frozen=True)
class KeyValue:
    """A version of a key. The first three fields identify it, so only they are compared."""

    key: str
    value: bytes
    revision: int
    create_revision: int = field(default=0, compare=False)
    version: int = field(default=0, compare=False)
    lease: str = field(default="", compare=False)
    ttl: float | None = field(default=None, compare=False)
    expires_in: float | None = field(default=None, compare=False)
    expired: bool = field(default=False, compare=False)  # a deletion was due to the TTL or lease
    prev: "KeyValue | None" = field(default=None, compare=False)  # set by watch(prev=True)
    staleness: float | None = field(default=None, compare=False)  # from get(stale=True): an upper bound on its age

    @property
    def mod_revision(self) -> int:
        """The revision, under the name that it has in comparisons and in the other APIs."""
        return self.revision

    @property
    def text(self) -> str:
        return self.value.decode()


_Change = tuple[Literal["put", "delete"], KeyValue]


@dataclass(frozen=True)
class Revision:
    """All changes of one revision to the watched keys, or all keys that existed when the watch began."""

    revision: int  # pass it to a watch to get every later change
    changes: list[_Change]
    initial: bool = False


@dataclass(frozen=True)
class Listing(Sequence[KeyValue]):
    """The keys of one snapshot, in order."""

    kvs: list[KeyValue]
    revision: int  # pass it to watch to get every later change
    next_token: str | None = None  # set if a limit has left out keys
    staleness: float | None = field(default=None, compare=False)  # with stale=True: an upper bound on its age

    def __len__(self) -> int:
        return len(self.kvs)

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.kvs)

    @overload
    def __getitem__(self, index: int) -> KeyValue: ...

    @overload
    def __getitem__(self, index: slice) -> list[KeyValue]: ...

    def __getitem__(self, index: int | slice) -> KeyValue | list[KeyValue]:
        return self.kvs[index]


class Page(list[_T]):
    def __init__(self, items: Iterable[_T] = (), next_token: str | None = None) -> None:
        super().__init__(items)
        self.next_token = next_token  # set if a limit has left out items


@dataclass(frozen=True)
class Message:
    id: str
    value: bytes
    attempts: int  # the number of deliveries, including this one
    push_id: str = field(default="", compare=False)
    priority: int | None = None
    # Only a list has these two times, in RFC 3339.
    since: str | None = None
    due: str | None = None
    name: str | None = None
    reason: str | None = None  # why its last attempt has failed
    worker: str | None = None  # in a list, the HOST:PID of the worker that has taken it
    failed_by: str | None = None  # in a list, the worker of the failure that reason describes
    expired: bool = False  # in a list, a taken message whose visibility timeout has expired

    @property
    def text(self) -> str:
        return self.value.decode()


_MESSAGE_FIELDS = (
    "id", "attempts", "push_id", "priority", "since", "due", "name", "reason", "worker", "failed_by", "expired"
)

JobState = Literal["none", "pending", "taken"]  # a pending job is waiting or delayed


@dataclass(frozen=True)
class NextJob:
    """What put_job has stored while a worker had the job. It runs when that delivery ends."""

    value: bytes
    priority: int
    due: str | None = None

    @property
    def text(self) -> str:
        return self.value.decode()


@dataclass(frozen=True)
class JobInfo:
    """A named job. The times are in RFC 3339."""

    state: JobState
    push_id: str
    value: bytes
    attempts: int
    priority: int
    since: str | None = None
    due: str | None = None
    worker: str | None = None  # HOST:PID
    reason: str | None = None  # why its last attempt has failed
    next: NextJob | None = None
    failed_by: str | None = None  # the worker of the failure that reason describes

    @property
    def text(self) -> str:
        return self.value.decode()


@dataclass(frozen=True)
class CancelResult:
    canceled: int
    in_flight: list[str]  # the IDs of the messages that remain, because a worker has them
    changed: list[str] = field(default_factory=list)  # those that remain because of up_to_revision


@dataclass(frozen=True)
class RetryResult:
    count: int
    name_in_use: list[str]  # the IDs of the dead letters that remain, because another job has their name


QueueStatus = Literal["paused", "no_worker", "failing", "behind", "ok"]


@dataclass(frozen=True)
class Depth:
    waiting: int
    taken: int
    delayed: int
    dead: int
    oldest_age: float = field(default=0, compare=False)
    paused: bool = False
    status: QueueStatus | None = field(default=None, compare=False)  # why the queue is late; None from a node of 1.5
    # These three describe a recent failure. The time is in RFC 3339.
    last_error: str | None = field(default=None, compare=False)
    failed_by: str | None = field(default=None, compare=False)
    failed_at: str | None = field(default=None, compare=False)
    revision: int = field(default=0, compare=False)  # for up_to_revision, which rejects the 0 from a node of 1.5


class Messages(Page[Message]):
    revision: int = 0  # as in Depth


class Queues(dict[str, Depth]):
    next_token: str | None = None  # set if a limit has left out queues


@dataclass(frozen=True)
class Lease:
    ttl: float
    expires_in: float
    keys: list[str]
    locks: list[str]
    more: bool = False  # always False, because the lists are complete


@dataclass(frozen=True)
class Contender:
    """A holder of a lock, or a client that waits for it."""

    owner: str
    token: int
    held: bool
    shared: bool
    value: bytes  # what a Go or kvctl candidate has proclaimed


class Lock(TypedDict):
    lock: str
    token: int
    lease: str


class TxnResult(TypedDict):
    succeeded: bool
    revision: int
    results: list[Json]


def _key_of(data: Json) -> str:
    return data.get("key") or _key_text(base64.b64decode(data["key_base64"]))


def _names(data: Json, field: str) -> list[str]:
    """A response has the exact names in a second field if one of them is not UTF-8."""
    exact = [_key_text(base64.b64decode(name)) for name in data.get(field + "_base64") or ()]
    return exact or list(data.get(field) or ())


def _value_of(data: Json) -> bytes:
    """A response has a value as text, in base64, or as both."""
    if isinstance(data.get("text"), str):
        return cast(bytes, data["text"].encode())
    return base64.b64decode(data.get("value_base64") or "")


def _seconds_of(data: Json, field: str) -> float | None:
    """Converts an optional field that is in milliseconds."""
    return None if data.get(field) is None else float(data[field]) / 1000


def _txn_result(response: Json) -> TxnResult:
    """Callers get these results as they are, so each value needs all its fields."""
    for result in response.get("results") or ():
        for part in result.values():
            if isinstance(part, dict):
                for kv in (part.get("kv"), part.get("prev"), *(part.get("kvs") or ())):
                    _add_other_encoding(kv or {})
    return cast(TxnResult, response)


def _add_other_encoding(kv: dict[str, Any]) -> None:
    if "text" in kv and "value_base64" not in kv:
        kv["value_base64"] = base64.b64encode(_value_of(kv)).decode()
    elif "value_base64" in kv and "text" not in kv:
        with suppress(UnicodeDecodeError):
            kv["text"] = _value_of(kv).decode()


def _key_value(data: Json) -> KeyValue:
    return KeyValue(
        key=_key_of(data),
        value=_value_of(data),
        revision=data["mod_revision"],
        create_revision=data["create_revision"],
        version=data["version"],
        lease=data["lease"],
        ttl=_seconds_of(data, "ttl_ms"),
        expires_in=_seconds_of(data, "left_ms"),
        expired=data.get("expired", False),
        prev=_previous(data),
        staleness=_seconds_of(data, "staleness_ms"),
    )


def _previous(data: Json) -> KeyValue | None:
    return _key_value(data["prev"]) if data.get("prev") else None


def _message(data: Json) -> Message:
    return Message(**_message_fields(data))


def _message_fields(data: Json) -> dict[str, Any]:
    fields = {key: data[key] for key in _MESSAGE_FIELDS if key in data}
    fields["value"] = _value_of(data)
    return fields


def _job_info(data: Json) -> JobInfo:
    following = data.get("next")
    return JobInfo(
        state=data["state"],
        push_id=data.get("push_id", ""),
        value=_value_of(data),
        attempts=data.get("attempts", 0),
        priority=data.get("priority", 0),
        since=data.get("since"),
        due=data.get("due"),
        worker=data.get("worker"),
        reason=data.get("reason"),
        failed_by=data.get("failed_by"),
        next=NextJob(_value_of(following), following.get("priority", 0), following.get("due")) if following else None,
    )


def _depth(data: Json) -> Depth:
    waiting, taken, delayed, dead = (data.get(state, 0) for state in ("waiting", "taken", "delayed", "dead"))
    details = {key: data[key] for key in ("status", "last_error", "failed_by", "failed_at", "revision") if key in data}
    return Depth(waiting, taken, delayed, dead, data.get("oldest_age_s", 0), data.get("paused", False), **details)


def _contenders(lock: Json) -> list[Contender]:
    return [Contender(t["owner"], t["token"], t["held"], t["shared"], _value_of(t)) for t in lock["queue"]]
