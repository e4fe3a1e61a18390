"""Locks that renew themselves. The TTLs leave several seconds for a slow host."""

import asyncio
import math
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import kvd
from support import KVCTL, PROXY, Case, until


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

    def test_renewal_reports_an_eviction(self) -> None:
        with_own_lease = self.client.lock(self.name, lease=self.client.grant_lease(600, lock=self.name), shared=True)
        locks = with_own_lease, self.client.lock(self.name, 600, shared=True)
        for lock in locks:
            self.client.renew(lock)
        subprocess.run([*KVCTL, "lock", "release", self.name, "--force"], check=True)
        for lock in locks:
            self.assertRaisesRegex(kvd.Error, "^(not_held|lease_not_found)", self.client.renew, lock)

    def test_waiters_keep_their_places_beyond_their_ttl(self) -> None:
        holder = self.client.lock(self.name, 600)
        with ThreadPoolExecutor() as threads:
            first = threads.submit(self.proxied.lock, self.name, 9, math.inf)
            until(lambda: len(self.client.contenders(self.name)) == 2)
            second = threads.submit(lambda: asyncio.run(kvd.AsyncClient([PROXY]).lock(self.name, 9, math.inf)))
            until(lambda: len(self.client.contenders(self.name)) == 3)
            places = [contender.token for contender in self.client.contenders(self.name)[1:]]

            for _ in range(2):
                time.sleep(7)
                self.proxy.disconnect()
            self.client.unlock(holder)
            self.client.unlock(first.result(60))
            self.assertEqual([first.result()["token"], second.result(60)["token"]], places)

    def test_waiter_that_gives_up_leaves_the_queue(self) -> None:
        self.client.lock(self.name, 600)
        lease = self.client.grant_lease(600, lock=self.name)
        with self.assert_fails("locked"):
            self.client.lock(self.name, wait=0.2, lease=lease)
        self.assertEqual(len(self.client.contenders(self.name)), 1)

        self.proxy.script, self.proxy.default = ["forward", "forward"], 503
        with self.assert_fails("outcome_unknown"):
            self.proxied.with_options(timeout=3).lock(self.name, wait=3, lease=lease)
        self.assertEqual(len(self.client.contenders(self.name)), 2)

    def test_released_after_an_exception(self) -> None:
        with self.assertRaises(KeyError), self.client.hold(self.name, 600):
            raise KeyError
        self.client.unlock(self.client.lock(self.name, 30))
