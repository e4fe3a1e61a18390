"""Only a shutdown excuses an attempt at a job, and no wait hides an outage."""

import asyncio
import logging
import math
import pickle
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import kvd
from support import ENDPOINTS, PROXY, Case, until

DEAD = kvd.Depth(0, 0, 0, 1)


class TestAttempts(Case):
    def setUp(self) -> None:
        super().setUp()
        self.client.push(self.name, "bad")

    def test_exit_uses_an_attempt_and_ends_the_worker(self) -> None:
        with self.assertLogs("kvd"), self.assertRaises(SystemExit):
            self.client.work(self.name, lambda job: sys.exit(2), max_attempts=1)
        self.assertEqual(self.client.depth(self.name), DEAD)

    def test_exit_in_an_async_handler_or_its_subtask(self) -> None:
        async def exits(job: kvd.Job) -> None:
            sys.exit(2)

        async def subtask_exits(job: kvd.Job) -> None:
            await asyncio.create_task(exits(job))

        for handler in exits, subtask_exits:
            with self.subTest(handler.__name__):
                with self.assertLogs("kvd"), self.assertRaises(SystemExit):
                    asyncio.run(kvd.AsyncClient(ENDPOINTS).work(self.name, handler, max_attempts=1))
                self.assertEqual(self.client.depth(self.name), DEAD)
                self.client.retry_dead(self.name, self.client.messages(self.name, "dead")[0])

    def test_canceled_subtask_does_not_end_the_worker(self) -> None:
        async def handle(job: kvd.Job) -> None:
            if job.text == "bad":
                self.client.push(self.name, "good")
                subtask = asyncio.create_task(asyncio.sleep(60))
                subtask.cancel()
                await subtask
            stop.set()

        stop = threading.Event()
        with self.assertLogs("kvd"):
            asyncio.run(kvd.AsyncClient(ENDPOINTS).work(self.name, handle, stop=stop, max_attempts=1))
        self.assertEqual(self.client.depth(self.name), DEAD)

        self.client.retry_dead(self.name, self.client.messages(self.name, "dead")[0])
        stop.clear()
        with self.assertLogs("kvd"):
            self.client.work(self.name, lambda job: asyncio.run(handle(job)), stop=stop, max_attempts=1)
        self.assertEqual(self.client.depth(self.name), DEAD)

    def test_ctrl_c_and_an_exit_after_stop_are_excused(self) -> None:
        def interrupted(job: kvd.Job) -> None:
            raise KeyboardInterrupt

        def exits(job: kvd.Job) -> None:
            stop.set()
            sys.exit()

        stop = threading.Event()
        self.assertRaises(KeyboardInterrupt, self.client.work, self.name, interrupted, max_attempts=1)
        self.assertRaises(SystemExit, self.client.work, self.name, exits, stop=stop, max_attempts=1)
        self.assertEqual(self.pop(self.name).attempts, 1)

    def test_job_can_be_pickled(self) -> None:
        def handle(job: kvd.Job) -> None:
            stop.set()
            jobs.extend([job, pickle.loads(pickle.dumps(job))])

        stop = threading.Event()
        jobs: list[kvd.Job] = []
        self.client.work(self.name, handle, stop=stop)
        job, copy = jobs
        self.assertEqual((copy, copy.push_id, copy.lost), (job, job.push_id, False))
        self.assertTrue(pickle.loads(pickle.dumps(job)).lost)


class TestOutages(Case):
    def test_each_wait_reports_each_cause_once(self) -> None:
        name, stop = self.name, threading.Event()
        client = self.proxied.with_options(cancel=stop)
        asynchronous = kvd.AsyncClient([PROXY]).with_options(cancel=stop)
        self.client.lock(name, 600)
        self.wait_for_slow_responses()

        def reports(cause: str) -> list[str]:
            return sorted(r.getMessage().partition(":")[0] for r in logs.records if cause in r.getMessage())

        events: list[object] = []
        subjects = [f"queue '{name}{n}'" for n in "123"]
        subjects = sorted([*subjects, f"lock '{name}'", f"observer of lock '{name}'", f"watch of '{name}'"])
        with self.assertLogs("kvd") as logs, ThreadPoolExecutor(6) as threads:
            try:
                threads.submit(client.work, name + "1", print)
                threads.submit(lambda: asyncio.run(asynchronous.work(name + "2", mock.AsyncMock())))
                threads.submit(client.pop, name + "3", math.inf)
                threads.submit(client.lock, name, 600, math.inf)
                threads.submit(lambda: list(client.observe(name)))
                threads.submit(lambda: events.extend(client.watch(name)))
                # Only a wait that has started outlasts an outage.
                until(lambda: self.proxy.count("wait=") >= 5 and self.proxy.count("/v1/watch"))
                self.client.put(name, "x")
                until(lambda: events)

                self.proxy.stop_listening()
                self.proxy.disconnect()
                until(lambda: reports("cannot connect") == subjects)

                self.proxy.default = 503
                self.proxy.listen()
                until(lambda: reports("retrying: http") == subjects)
                sent = len(self.proxy.requests)
                until(lambda: len(self.proxy.requests) > sent + 30)
                self.assertEqual((reports("cannot connect"), reports("retrying: http")), (subjects, subjects))

                self.proxy.default = "forward"
                until(lambda: reports("available again") == subjects)
            finally:
                stop.set()

    def test_worker_without_a_node_reports_once(self) -> None:
        stop = threading.Event()
        self.proxy.stop_listening()
        threading.Timer(2.5, stop.set).start()
        with self.assertLogs("kvd") as logs:
            self.proxied.work(self.name, print, stop=stop)
        self.assertEqual(len(logs.records), 1, logs.output)

    def test_hung_node_is_reported(self) -> None:
        stop = threading.Event()
        self.proxy.freeze()
        with mock.patch.object(kvd, "REQUEST_TIMEOUT", 0.2), self.assertLogs("kvd") as logs:
            with ThreadPoolExecutor() as threads:
                threads.submit(lambda: list(self.proxied.with_options(cancel=stop).watch(self.name)))
                try:
                    until(lambda: logs.records)
                finally:
                    stop.set()
        self.assertIn("timed out", logs.output[0])

    def test_one_broken_connection_is_no_outage(self) -> None:
        self.client.push(self.name, "")
        self.proxy.script = ["drop request"]
        self.wait_for_slow_responses()
        with self.assertNoLogs("kvd", logging.INFO):
            self.assertTrue(self.proxied.pop(self.name, math.inf))
