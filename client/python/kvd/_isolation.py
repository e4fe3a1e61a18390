"""When a worker runs a suspect: a job that may have crashed its last worker.

The rules are those of client/concurrency/workerisolation.go, which explains them.
"""

import math
from collections.abc import Collection

from ._arguments import Json
from ._deliveries import _Delivery, _Lane
from ._outcomes import _hidden_release, _release


class _Isolation:
    def __init__(self, held: Collection[_Delivery], lane: _Lane, visibility: float, max_attempts: int | None) -> None:
        self._held = held  # a live view
        self._lane = lane
        self._visibility = visibility
        self._probation = visibility / 2
        self._last_attempt = max_attempts or math.inf

        self._is_paused = False  # the worker pops only once it is quiet
        self._resumed = -math.inf  # when the last pause ended
        self._turn_began = -math.inf  # since when suspects have followed each other

    def admit(self, now: float) -> Json | None:
        """Returns None if a suspect that has just arrived may start, and otherwise the outcome that gives it back."""
        if now >= self._resumed + self._probation:
            self._turn_began = now
        if now >= self._turn_began + self._visibility or self._has_long_job_at_risk(now):
            return _hidden_release(self._probation)
        self._is_paused = True
        return None if now >= self._quiet_at() else _release(is_alone=True)

    def pause_end(self, now: float) -> float | None:
        """Returns None if the worker may pop. A pause ends earlier than its result if jobs are settled."""
        if self._is_paused and now >= self._quiet_at():
            self._is_paused = False
            self._resumed = now
        return self._quiet_at() if self._is_paused else None

    def _quiet_at(self) -> float:
        """When no job is on probation, and a crash would lose no outcome."""
        if self._lane.has_outcomes():
            return math.inf
        return max((delivery.received + self._probation for delivery in self._held), default=-math.inf)

    def _has_long_job_at_risk(self, now: float) -> bool:
        at_risk = (d for d in self._held if d.is_alone or d.job.attempts >= self._last_attempt)
        return any(now >= delivery.received + self._probation for delivery in at_risk)
