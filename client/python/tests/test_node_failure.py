"""Kills the first node, so it runs after all other tests."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

from support import Case


class TestNodeFailure(Case):
    def test_lock_and_writes_survive(self) -> None:
        ttl = 12
        with self.client.hold(self.name, ttl) as held, ThreadPoolExecutor(4) as threads:
            numbers = threads.map(self.client.increment, [self.name] * 40)
            first = next(numbers)
            os.kill(int(os.environ["FIRST_NODE_PID"]), signal.SIGKILL)
            self.assertEqual(sorted([first, *numbers]), list(range(1, 41)))
            self.assertFalse(held.wait_lost(ttl))
            self.client.txn([{"delete": {"key": self.name}}], fences=[held.lock])
