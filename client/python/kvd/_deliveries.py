"""What a worker knows about its jobs, and about the requests that settle them."""

import math
from dataclasses import dataclass, field

from ._arguments import Json
from ._batches import _DeliveryKey, _Settled
from ._claims import Job
from ._errors import Error
from ._request import _Request
from ._runners import _Execution


@dataclass(eq=False, slots=True)
class _Delivery:
    """A job that occupies a handler, from its pop until the handler has returned and its outcome has been sent."""

    job: Job
    received: float
    renewed: float  # no later than the start of its visibility timeout
    is_alone: bool
    lane: "_Lane"
    shard: int  # 0 for a single queue
    has_begun: bool = False  # its handler was called
    limit: float = math.inf  # when its time limit ends
    abort_at: float = math.inf  # at its time limit, or earlier unless it is renewed
    execution: _Execution | None = None  # while its handler runs
    is_renewing: bool = False  # a renewal is in flight
    renew_after: float = -math.inf  # its queue has rejected a renewal
    is_resent: bool = False  # a failed settle may have applied its outcome
    is_decided: bool = False
    outcome: Json | None = None
    send_by: float = math.inf  # until when the outcome waits for an aborted handler

    @property
    def key(self) -> _DeliveryKey:
        return self.job.queue, self.job.id


@dataclass(eq=False)
class _Settlement:
    request: _Request
    finished: list[_Delivery]
    renewing: list[_Delivery]
    sent: float
    result: _Settled | Error | None = None  # see _Batches.settle


@dataclass(eq=False)
class _Lane:
    """Has the settles of some of a worker's jobs."""

    max_requests: int  # in flight; a batch exceeds it with one request for each of its shards
    max_jobs: int  # per request
    stall_timeout: float = math.inf
    unsent: dict[_Delivery, None] = field(default_factory=dict)  # those with an outcome, in order
    settlements: list[_Settlement] = field(default_factory=list)  # in flight, unless they have stalled
    has_failed: bool = False  # the last settle
    renewal_due: float = math.inf  # no job needs a renewal earlier

    def has_outcomes(self) -> bool:
        return bool(self.unsent) or any(settlement.finished for settlement in self.settlements)

    def is_full(self) -> bool:
        return len(self.settlements) >= self.max_requests

    def stalled(self, now: float) -> list[_Settlement]:
        return [settlement for settlement in self.settlements if now >= settlement.sent + self.stall_timeout]

    def next_check(self) -> float:
        stalls = [settlement.sent + self.stall_timeout for settlement in self.settlements]
        return min([*stalls, math.inf if self.is_full() else self.renewal_due])
