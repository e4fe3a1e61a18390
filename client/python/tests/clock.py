"""A virtual clock for the deadlines of a worker."""

import unittest
from collections.abc import Callable
from typing import Any
from unittest import mock

from kvd._wakeups import _listening


class VirtualClock:
    """Stands still until the test advances it. Requests keep the real clock, so their timeouts must be long."""

    def __init__(self, test: unittest.TestCase) -> None:
        self._now = 0.0
        self._wakers: list[Callable[[], None]] = []
        replacements: dict[str, object] = {f"kvd.{name}.time": self for name in ("_batches", "_claims", "_worker")}
        for target, replacement in (replacements | {"kvd._worker._listening": self._listen}).items():
            patch = mock.patch(target, replacement)
            patch.start()
            test.addCleanup(patch.stop)

    def monotonic(self) -> float:
        return self._now

    def advance(self, seconds: float) -> None:
        self._now += seconds
        for wake in self._wakers:
            wake()

    def _listen(self, events: Any, wake: Callable[[], None]) -> Any:
        self._wakers.append(wake)
        return _listening(events, wake)
