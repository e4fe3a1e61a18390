"""The rules of a worker, against real nodes."""

import contextvars
import math
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from typing import Any

import kvd
from support import ENDPOINTS, PROXY, Case, until
from workers import WorkerCase

EMPTY = kvd.Depth(0, 0, 0, 0)
TENANT: contextvars.ContextVar[str] = contextvars.ContextVar("tenant")


class TestBlocking(WorkerCase, Case):
    def setUp(self) -> None:
        super().setUp()
        self.tested = self.new_client(ENDPOINTS)

    def push(self, count: int) -> None:
        self.client.txn([{"push": {"queue": self.name, "value": str(i)}} for i in range(count)])

    def depth(self) -> kvd.Depth:
        return self.client.depth(self.name)

    def reasons(self) -> list[str | None]:
        return [letter.reason for letter in self.client.messages(self.name, "dead")]

    def test_takes_only_as_many_jobs_as_it_has_handlers(self) -> None:
        async def handle(job: kvd.Job) -> None:
            seen.append((int(job.text), job.attempts))
            await self.until(proceed.is_set)

        seen: list[tuple[int, int]] = []
        proceed = threading.Event()
        self.push(50)
        with self.working(self.new_client([PROXY]), self.name, handle, concurrency=8, visibility=12):
            until(lambda: len(seen) == 8 and self.proxy.count("/settle"))
            self.assertEqual(self.depth(), kvd.Depth(42, 8, 0, 0))
            proceed.set()
            until(lambda: self.depth() == EMPTY)
        self.assertEqual(sorted(seen), [(i, 1) for i in range(50)])
        self.assertEqual(self.logs, [])

    def test_one_handler_keeps_the_order_despite_lost_responses(self) -> None:
        async def handle(job: kvd.Job) -> None:
            seen.append((job.value, job.attempts))

        seen: list[tuple[bytes, int]] = []
        values = [b"text", b"", b"\xff\0", "ключ".encode(), b"4", b"5"]
        for value in values:
            self.client.push(self.name, value)
        self.proxy.script = ["drop response", "forward", "drop response", 429, 408, "drop response", "drop response"]
        with self.working(self.new_client([PROXY]), self.name, handle, visibility=600):
            until(lambda: self.depth() == EMPTY and len(seen) == len(values))
        self.assertEqual(seen, [(value, 1) for value in values])

    def test_snooze_uses_no_attempt_and_giving_up_uses_all(self) -> None:
        async def handle(job: kvd.Job) -> None:
            attempts.append(job.attempts)
            if len(attempts) < 3:
                raise kvd.Snooze(1)
            raise kvd.GiveUp("410") from ConnectionError("gone")

        attempts: list[int] = []
        self.push(1)
        with self.working(self.tested, self.name, handle):
            until(self.reasons)
        self.assertEqual(attempts, [1, 1, 1])
        self.assertRegex(self.reasons()[0] or "", "GiveUp: 410; caused by ConnectionError: gone$")
        self.assertEqual(len(self.logs), 1, self.logs)

    def test_time_limit_aborts_the_handler(self) -> None:
        async def handle(job: kvd.Job) -> None:
            try:
                await self.until(lambda: job.text == "1")
            finally:
                lost.append(job.lost)

        lost: list[bool] = []
        self.push(2)
        with self.working(self.tested, self.name, handle, timeout=2, max_attempts=1):
            until(lambda: self.depth() == kvd.Depth(0, 0, 0, 1))
        self.assertEqual(lost, [True, False])
        self.assertEqual(self.reasons(), ["the handler exceeded its time limit of 2s"])
        self.assertRegex(self.logs[0], f"queue '{self.name}': attempt 1 at message .+ time limit")

    def test_handler_that_ignores_its_time_limit_keeps_its_slot_and_cannot_acknowledge(self) -> None:
        async def handle(job: kvd.Job) -> None:
            jobs.append(job)
            await self.ignore_aborts_until(proceed.is_set)

        jobs: list[kvd.Job] = []
        proceed = threading.Event()
        self.push(2)
        with self.working(self.tested, self.name, handle, timeout=2, max_attempts=1):
            until(self.reasons)
            with self.assert_fails("not_taken"):
                self.client.transact(lambda tx: tx.ack(self.name, jobs[0]))
            self.assertEqual((len(jobs), self.depth()), (1, kvd.Depth(1, 0, 0, 1)))
            proceed.set()
            until(lambda: self.depth() == kvd.Depth(0, 0, 0, 1))

    def test_stop_lets_handlers_finish_and_releases_the_failed(self) -> None:
        async def handle(job: kvd.Job) -> None:
            started.append(job)
            await self.until(self.stop.is_set)
            if job.text != "0":
                raise {"1": ValueError(), "2": kvd.GiveUp(), "3": kvd.Snooze("1h")}[job.text]

        started: list[kvd.Job] = []
        self.push(5)
        with self.working(self.tested, self.name, handle, concurrency=4, max_attempts=1, grace=math.inf):
            until(lambda: len(started) == 4)
        self.assertEqual(self.depth(), kvd.Depth(3, 0, 1, 0))
        self.assertEqual([self.pop(self.name).attempts for _ in range(3)], [1, 1, 1])

    def test_stop_without_grace_aborts_handlers_and_releases_their_jobs(self) -> None:
        async def handle(job: kvd.Job) -> None:
            try:
                started.append(job)
                await self.until(lambda: False)
            finally:
                aborts.append((job.lost, time.monotonic()))

        started: list[kvd.Job] = []
        aborts: list[tuple[bool, float]] = []
        for concurrency in 1, 2:  # a single blocking handler runs on the calling thread
            with self.subTest(concurrency=concurrency):
                started.clear()
                aborts.clear()
                self.stop.clear()
                self.push(concurrency)
                with self.working(self.tested, self.name, handle, concurrency=concurrency, max_attempts=1, grace=0):
                    until(lambda: len(started) == concurrency)
                    stopped = time.monotonic()
                self.assertEqual(self.depth(), kvd.Depth(concurrency, 0, 0, 0))

                until(lambda: len(aborts) == concurrency)
                for is_lost, aborted in aborts:
                    self.assertTrue(is_lost)
                    self.assertLess(aborted - stopped, 5)  # allows for a busy host; the default grace is 20 s
                    message = self.pop(self.name)
                    self.assertEqual(message.attempts, 1)
                    self.client.ack(self.name, message)

    def test_stop_releases_a_batch_that_is_on_its_way(self) -> None:
        async def handle(job: kvd.Job) -> None:
            self.fail("the handler ran")

        self.push(5)
        self.proxy.script = ["swallow response"]
        self.wait_for_slow_responses()
        with self.working(self.new_client([PROXY]), self.name, handle, concurrency=5, visibility=600):
            until(lambda: self.depth().taken == 5)
        self.assertEqual([self.pop(self.name).attempts for _ in range(5)], [1] * 5)

    def test_hung_handler_does_not_keep_the_process_alive(self) -> None:
        program = """if 1:
            import asyncio, kvd, signal, sys, threading, time
            name, queue, concurrency, grace, *endpoints = sys.argv[1:]
            stop = threading.Event()
            signal.signal(signal.SIGTERM, lambda *_: stop.set())
            signal.signal(signal.SIGINT, signal.default_int_handler)
            sleep = time.sleep if name == "Client" else asyncio.sleep
            call = getattr(kvd, name)(endpoints).work(
                queue, lambda job: print(flush=True) or sleep(3600), stop=stop, concurrency=int(concurrency),
                grace=grace, visibility=600,
            )
            call and asyncio.run(call)"""
        for concurrency in 1, 2:
            for signal_number, grace, status in (signal.SIGTERM, "0.2", 0), (signal.SIGINT, "1h", -signal.SIGINT):
                with self.subTest(concurrency=concurrency, signal=signal_number):
                    self.push(1)
                    arguments = [self.new_client.__name__, self.name, str(concurrency), grace, *ENDPOINTS]
                    command = [sys.executable, "-c", program, *arguments]
                    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as worker:
                        try:
                            assert worker.stdout
                            worker.stdout.readline()
                            os.kill(worker.pid, signal_number)
                            _, errors = worker.communicate(timeout=60)
                        finally:
                            worker.kill()
                    self.assertEqual(worker.returncode, status, errors)
                    message = self.pop(self.name)
                    self.assertEqual(message.attempts, 1)
                    self.client.ack(self.name, message)

    def test_handlers_see_the_context_of_the_caller(self) -> None:
        async def handle(job: kvd.Job) -> None:
            seen.append(TENANT.get())
            self.stop.set()

        seen: list[str] = []
        self.addCleanup(TENANT.reset, TENANT.set("acme"))
        for concurrency in 1, 2:
            self.push(1)
            self.stop.clear()
            self.work(self.tested, self.name, handle, concurrency=concurrency)
        self.assertEqual(seen, ["acme", "acme"])

    def test_one_handler_runs_on_the_calling_thread(self) -> None:
        async def handle(job: kvd.Job) -> None:
            self.stop.set()
            database.execute("create table done (job)")

        database = sqlite3.connect(":memory:")
        self.addCleanup(database.close)
        self.push(1)
        self.work(self.tested, self.name, handle, timeout=600)
        self.assertEqual((self.depth(), self.logs), (EMPTY, []))
        self.assertEqual(signal.getsignal(signal.SIGURG), signal.SIG_DFL)

    def test_leaves_no_threads(self) -> None:
        async def handle(job: kvd.Job) -> None:
            pass

        self.push(20)
        with self.working(self.tested, self.name, handle, concurrency=10):
            until(lambda: self.depth() == EMPTY)
        until(lambda: not [thread for thread in threading.enumerate() if thread.name.startswith("kvd")])

    def test_invalid_options(self) -> None:
        invalid: list[dict[str, Any]] = [
            {"concurrency": 0}, {"concurrency": 1.5}, {"timeout": 0}, {"grace": -1}, {"visibility": math.inf},
            {"backoff": math.inf},
        ]
        for options in invalid:
            with self.subTest(options), self.assertRaisesRegex((TypeError, ValueError), next(iter(options))):
                self.work(self.tested, self.name, self.fail, **options)
        self.assertRaisesRegex(ValueError, "delay", kvd.Snooze, "soon")


class TestAsync(TestBlocking):
    new_client = kvd.AsyncClient
