"""The named jobs of a transaction."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from ._arguments import Json, _items, _job_name, _nonempty, _path
from ._keys import _check_size, _txn_body
from ._queues import _found_job
from ._request import _Request
from ._results import JobInfo, JobState, Message
from ._sharedreads import _SharedReads
from ._transport import _Transport

_JobName = tuple[str, str]  # a queue and a name


def _checked_job(queue: str, name: str) -> _JobName:
    return _nonempty("queue", queue), _job_name(name)


def _checked_jobs(jobs: Iterable[_JobName]) -> list[_JobName]:
    pairs = _items("jobs", jobs)
    if not all(isinstance(pair, (tuple, list)) and len(pair) == 2 for pair in pairs):
        raise TypeError('jobs must be a list of pairs, such as [("queue", "name")]')
    _check_size(len(pairs), "jobs")
    return [_checked_job(*pair) for pair in pairs]


class _TransactionJobs:
    """Predicts the states that the buffered operations will find. An index is a position among these operations."""

    def __init__(self, transport: _Transport, compares: list[Json], is_async: bool) -> None:
        self._transport = transport
        self._compares = compares
        self._compared: dict[_JobName, dict[str, object]] = {}  # the fields of the comparisons
        self._stored = _SharedReads(self._fetch, is_async)
        self._changes: dict[_JobName, list[tuple[int, str]]] = defaultdict(list)
        self._acks: dict[tuple[str, str | None], int] = {}  # by queue and push ID

    def note(self, index: int, job: _JobName, change: str) -> None:
        self._changes[job].append((index, change))

    def note_ack(self, index: int, queue: str, message: Message) -> None:
        self._acks.setdefault((queue, message.push_id), index)

    async def states_before(self, index: int, jobs: Sequence[_JobName]) -> list[JobState]:
        stored = await self._stored.read(jobs)
        return [self._state_before(index, job, found) for job, found in zip(jobs, stored)]

    async def job_before(self, index: int, job: _JobName) -> JobInfo | None:
        queue, name = job
        stored = await self._transport.call("GET", _path("queues", queue, "job"), name=name)
        info = _found_job(stored)
        compared = {"queue": queue, "name": name, "state": stored["state"]}
        self._compares.append({"job": {**compared, "mod_revision": stored["mod_revision"]} if info else compared})
        if self._changes_before(index, job, stored):
            raise ValueError(f"the transaction has an operation on the job {name!r}: call get_job before that")
        return info

    def _changes_before(self, index: int, job: _JobName, stored: Json) -> list[str]:
        changes = list(self._changes[job])
        ack = self._acks.get((job[0], stored.get("push_id")))
        if ack is not None:
            changes.append((ack, "ack"))
        return [change for at, change in sorted(changes) if at < index]

    def _state_before(self, index: int, job: _JobName, stored: Json) -> JobState:
        state: JobState = stored["state"]
        has_next = had_next = bool(stored.get("has_next"))
        for change in self._changes_before(index, job, stored):
            if change == "ack":
                if state == "taken":  # only now does the result depend on the next job
                    self._compared[job]["has_next"] = had_next
                state, has_next = "pending" if has_next else "none", False
            elif change == "cancel running" or (change == "cancel" and state == "pending"):
                state, has_next = "none", False
            elif change == "put_job" and state == "taken":
                has_next = True
            elif change != "cancel" and state == "none":
                state = "pending"
        return state

    async def _fetch(self, jobs: list[_JobName]) -> list[Json]:
        _check_size(len(self._compares) + len(jobs), "reads")
        names = [{"queue": queue, "name": name} for queue, name in jobs]
        body = _txn_body([{"job_state": job} for job in names], (), ())
        response = await self._transport.send(_Request("POST", "txn", body).repeatable())
        found = [result["job_state"] for result in response["results"]]
        for job, fields, stored in zip(jobs, names, found):
            self._compared[job] = {**fields, "state": stored["state"]}
            self._compares.append({"job": self._compared[job]})
        return found
