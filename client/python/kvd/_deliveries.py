"""What a worker knows about its jobs, and about the requests that settle them."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from ._arguments import Json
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
    has_begun: bool = False  # its handler was called
    limit: float = math.inf  # when its time limit ends
    abort_at: float = math.inf  # at its time limit, or earlier unless it is renewed
    execution: _Execution | None = None  # while its handler runs
    is_decided: bool = False
    outcome: Json | None = None
    send_by: float = math.inf  # until when the outcome waits for an aborted handler


@dataclass
class _Settlement:
    request: _Request
    finished: list[_Delivery]
    renewing: list[_Delivery]
    sent: float
    result: Sequence[str] | Error | None = None  # see _Batches.settle


@dataclass(eq=False)
class _Lane:
    """Has one settle in flight."""

    unsent: dict[_Delivery, None] = field(default_factory=dict)  # those with an outcome, in order
    settlement: _Settlement | None = None  # in flight
    has_failed: bool = False  # the last settle
    renewal_due: float = math.inf  # no job needs a renewal earlier

    def has_outcomes(self) -> bool:
        return bool(self.unsent or (self.settlement and self.settlement.finished))

    def next_check(self) -> float:
        return math.inf if self.settlement else self.renewal_due
