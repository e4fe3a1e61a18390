"""Locks that renew themselves. The TTLs leave several seconds for a slow host."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

from support import Case

KVCTL = [os.environ["KVCTL"], "--endpoints", os.environ["GRPC_ENDPOINT"].removeprefix("http://")]


class TestLocks(Case):
    def test_renewed_past_an_unreachable_node(self) -> None:
        with self.proxy_first.hold(self.name, 20) as held:
            self.proxy.default = "hang"
            with self.assert_fails("locked"):
                self.client.lock(self.name, 30, wait=21)
            self.assertFalse(held.lost)
        self.client.unlock(self.client.lock(self.name, 30))

    def test_default_ttl(self) -> None:
        with self.client.hold(self.name) as held:
            for lock in held.lock, self.client.lock(self.name + "/other"):
                lease = self.client.get_lease(lock["lease"])
                self.assertEqual(lease and lease.ttl, 30)
        self.assertRaisesRegex(ValueError, "either", self.client.lock, self.name, 30, lease="1")

    def test_wait_longer_than_ttl(self) -> None:
        self.client.lock(self.name, 9)
        with self.client.hold(self.name, 8, wait=60) as held:
            self.assertFalse(held.wait_lost(0.1))

    def test_loss_is_reported_before_the_next_grant(self) -> None:
        with self.assert_fails("lock_lost"), ThreadPoolExecutor() as threads, self.proxied.hold(self.name, 8) as held:
            self.proxy.default = "hang"
            notified = threads.submit(held.wait_lost)
            self.client.lock(self.name, 30, wait=60)
            self.assertTrue(notified.done() and held.lost)

    def test_release_by_another_client(self) -> None:
        with self.assert_fails("lock_lost"), self.client.hold(self.name, 15) as held:
            self.client.unlock(held.lock)
            self.assertTrue(held.wait_lost(12))
        with self.assert_fails("lock_lost"), self.client.hold(self.name, 600) as held:
            self.client.unlock(held.lock)

    def test_forced_release(self) -> None:
        self.assert_notices_forced_release()

    def test_forced_release_after_a_wait(self) -> None:
        self.client.lock(self.name, 2)
        self.assert_notices_forced_release()

    def assert_notices_forced_release(self) -> None:
        with self.assert_fails("lock_lost"), self.client.hold(self.name, 12, wait=60) as held:
            subprocess.run([*KVCTL, "lock", "release", self.name, "--force"], check=True)
            self.assertTrue(held.wait_lost(30))

    def test_released_after_an_exception(self) -> None:
        with self.assertRaises(KeyError), self.client.hold(self.name, 600):
            raise KeyError
        self.client.unlock(self.client.lock(self.name, 30))
