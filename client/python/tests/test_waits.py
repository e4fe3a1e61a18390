"""Failover, deadlines and cancellation of waits, and the worker loop. A wait that fails to end hangs its test."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import kvd
from kvd._blocking import _ThreadBell
from kvd._runtime import _run
from support import PROXY, Case, until


class TestWaits(Case):
    def test_leave_a_hung_node(self) -> None:
        client, name = self.proxy_first, self.name
        holder = self.client.lock(name, 600)
        leaders, changes = client.observe(name), client.watch(name, self.client.put(name, "old") - 1)
        self.assertEqual((next(leaders), next(changes)[1].text), (self.client.leader(name), "old"))

        with ThreadPoolExecutor(4) as threads:
            message = threads.submit(client.pop, name, math.inf, visibility=600)
            leader, change = threads.submit(leaders.__next__), threads.submit(changes.__next__)
            lock = threads.submit(client.lock, name, 600, math.inf, owner="standby")
            until(lambda: len(self.client.contenders(name)) == 2)
            place = self.client.contenders(name)[1].token

            self.proxy.freeze()
            self.client.unlock(holder)
            self.client.push(name, "job")
            self.client.put(name, "new")
            self.assertEqual(lock.result(60)["token"], place)
            self.assertEqual(leader.result(60), kvd.Contender("standby", place, True, False, b""))
            self.assertEqual(change.result(60)[1].text, "new")
            self.assertEqual(getattr(message.result(60), "attempts"), 1)

    def test_leaves_an_unready_node_only_for_a_ready_one(self) -> None:
        cancel = threading.Event()
        self.proxy.freeze()
        self.proxy.readiness = 503
        with ThreadPoolExecutor() as threads:
            threads.submit(kvd.Client([PROXY, PROXY]).with_options(cancel=cancel).pop, self.name, 60)
            until(lambda: self.proxy.count("/readyz") >= 3)
            pops = self.proxy.count("/pop")
            cancel.set()
        self.assertEqual(pops, 1)

        self.client.push(self.name, "")
        self.assertTrue(self.proxy_first.pop(self.name, 200, visibility=600))
        self.assertLess(self.proxy.count("/readyz"), 50, "the pop stayed until the end of its wait")

    def test_queues_again_after_losing_its_place(self) -> None:
        holder = self.client.lock(self.name, 600)
        with ThreadPoolExecutor() as threads:
            lock = threads.submit(self.client.lock, self.name, 600, "1h")
            until(lambda: len(self.client.contenders(self.name)) == 2)
            place = self.client.contenders(self.name)[1].token
            self.client.unlock(kvd.Lock(lock=self.name, token=place, lease=""))
            self.client.unlock(holder)
            self.assertGreater(lock.result()["token"], place)

    def test_deadlines(self) -> None:
        self.proxy.freeze()
        client = self.proxied.with_options(timeout="500ms")
        with self.assert_fails("unavailable"):
            client.get(self.name)
        self.assertLessEqual(len(self.proxy.connections), 1)
        with self.assert_fails("outcome_unknown"):
            client.pop(self.name, wait=0.5)
        self.assertEqual([*client.watch(self.name, wait=0.2), *client.observe(self.name, wait=0.2)], [])

    def test_a_pause_ends_if_its_time_is_up_before_it_begins(self) -> None:
        """A backoff may be that short, and a busy host may suspend a thread for longer than any backoff."""
        def pause() -> None:
            for _ in range(30_000):
                _run(_ThreadBell().wait(1e-9))

        thread = threading.Thread(target=pause, daemon=True)
        thread.start()
        thread.join(60)
        self.assertFalse(thread.is_alive())

    def test_cancel(self) -> None:
        cancel = threading.Event()
        client = self.client.with_options(cancel=cancel)
        holder = self.client.lock(self.name, 600)
        with ThreadPoolExecutor(3) as threads:
            changes = threads.submit(lambda: list(client.watch(self.name)))
            message = threads.submit(client.pop, self.name, math.inf)
            lock = threads.submit(client.lock, self.name, 600, math.inf)
            until(lambda: len(self.client.contenders(self.name)) == 2)
            cancel.set()
        self.assertEqual(changes.result(), [])
        self.assertRaisesRegex(kvd.Error, "^canceled", message.result)
        self.assertRaisesRegex(kvd.Error, "^canceled", lock.result)
        self.assertRaisesRegex(kvd.Error, "^canceled", client.put, self.name, "")

        self.client.unlock(holder)
        self.client.lock(self.name, 600, wait=60)
        self.client.push(self.name, "")
        self.assertEqual(self.pop(self.name).attempts, 1)


class TestWorker(Case):
    def test_job_outlasts_its_visibility_and_a_stop(self) -> None:
        stop, seen = threading.Event(), []

        def handle(job: kvd.Job) -> None:
            stop.set()
            seen.append((self.client.pop(self.name, wait=19), job.lost))

        self.client.push(self.name, "")
        self.client.work(self.name, handle, stop=stop, visibility=15)
        self.assertEqual(seen, [(None, False)])
        self.assertEqual(self.client.depth(self.name), kvd.Depth(0, 0, 0, 0))

    def test_job_that_stops_after_a_loss_is_not_acknowledged(self) -> None:
        stop = threading.Event()

        def handle(job: kvd.Job) -> None:
            self.proxy.default = 500
            until(lambda: job.lost)
            self.proxy.default = "forward"
            stop.set()
            with suppress(kvd.Error):
                self.client.ack(self.name, job)
            with suppress(kvd.Error):
                self.client.transact(lambda tx: tx.ack(self.name, job))

        self.client.push(self.name, "")
        with self.assertLogs("kvd"):
            self.proxied.work(self.name, handle, stop=stop, visibility=9)
            self.assertEqual(self.client.purge(self.name), 1)

    def test_job_whose_release_fails_is_not_acknowledged(self) -> None:
        stop = threading.Event()

        def handle(job: kvd.Job) -> None:
            stop.set()
            with suppress(kvd.Error):
                self.client.with_options(cancel=stop).release(self.name, job)

        self.client.push(self.name, "")
        self.client.work(self.name, handle, stop=stop)
        self.assertEqual(self.client.purge(self.name), 1)

    def test_outlasts_an_internal_error_and_an_outage(self) -> None:
        stop, restart = threading.Event(), threading.Timer(1, self.proxy.listen)

        def handle(job: kvd.Job) -> None:
            stop.set()
            self.proxy.stop_listening()
            self.proxied.close()
            restart.start()

        self.client.push(self.name, "")
        self.proxy.script = ["internal"]
        with self.assertLogs("kvd"):
            self.proxied.work(self.name, handle, stop=stop, visibility=600)
        restart.join()
        self.assertEqual(self.client.purge(self.name), 0)

    def test_handler_returns_its_own_message(self) -> None:
        stop = threading.Event()

        def handle(job: kvd.Job) -> None:
            if job.text == "nack":
                self.client.nack(self.name, job, delay=600)
                self.client.push(self.name, "release")
            else:
                self.client.release(self.name, job)
                stop.set()

        self.client.push(self.name, "nack")
        with self.assertNoLogs("kvd"):
            self.client.work(self.name, handle, stop=stop)
        self.assertEqual(self.client.depth(self.name), kvd.Depth(1, 0, 1, 0))

    def test_failures(self) -> None:
        stop, attempts = threading.Event(), []

        def handle(job: kvd.Job) -> None:
            attempts.append(job.attempts)
            if job.text == "last":
                stop.set()
            raise KeyError

        self.client.push(self.name, "poison")
        with self.assertLogs("kvd"), ThreadPoolExecutor() as threads:
            working = threads.submit(self.client.work, self.name, handle, stop=stop, max_attempts=2)
            until(lambda: self.client.depth(self.name).dead)
            self.client.push(self.name, "last")
            working.result()
        self.assertEqual(attempts, [1, 2, 1])
        self.assertEqual(self.pop(self.name).attempts, 1)
