"""What a worker sends, and when, against a node whose responses the test controls."""

import builtins
import os
import socket
import sys
import time
import unittest
from typing import Any

import kvd
from mock_node import MockNode, Request, Response, failure
from scripted import ScriptedCase
from support import until


class TestBlocking(ScriptedCase):
    async def fail_job(self, job: kvd.Job) -> None:
        raise ValueError

    def test_one_settle_carries_all_that_finish_during_the_previous_one(self) -> None:
        self.may_settle.clear()
        self.deliver("a")
        with self.working(self.client, "q", self.note, concurrency=3, visibility=600):
            until(lambda: self.settles() and len(self.counts()) == 2)
            self.deliver("b", "c")
            # The handler of a is free, because its outcome has been sent. Those of b and c are not.
            until(lambda: len(self.counts()) == 3 and len(self.started) == 3)
            self.assertEqual((self.counts()[0], self.counts()[2], len(self.settles())), (3, 1, 1))
            self.deliver("d")
            until(lambda: len(self.started) == 4)
            self.may_settle.set()
            until(lambda: len(self.outcomes("ack")) == 4)
        self.assertLessEqual(len(self.settles()), 3)
        self.assertEqual({r.params["worker"] for r in self.node.requests}, {f"{socket.gethostname()}:{os.getpid()}"})

    def test_handlers_that_return_immediately_share_the_next_requests(self) -> None:
        # A thread then runs until it blocks, so the host cannot interrupt a handler that has begun.
        self.addCleanup(sys.setswitchinterval, sys.getswitchinterval())
        sys.setswitchinterval(60)
        self.deliver(*"abcde")
        with self.working(self.client, "q", self.note, concurrency=10, visibility=600):
            until(lambda: self.settles() and len(self.counts()) == 2)
        self.assertEqual((self.counts()[:2], [len(jobs) for jobs in self.settles()]), ([10, 10], [5]))

    def test_batches_stay_within_the_limit(self) -> None:
        with self.working(self.client, "q", self.note, concurrency=5000):
            until(self.counts)
        self.assertEqual(self.counts()[0], 1000)

    def test_backoff_has_jitter_and_a_limit(self) -> None:
        highs = {1: 1500, 3: 6000, 9: 300_000, 5000: 300_000}
        for attempts in highs:
            self.deliver(*(f"{attempts}/{i}" for i in range(20)), attempts=attempts)
        with self.working(self.client, "q", self.fail_job, concurrency=80, visibility=600):
            until(lambda: len(self.outcomes("fail")) == 80)
        for attempts, high in highs.items():
            delays = {int(self.outcomes("fail")[f"{attempts}/{i}"]["delay"].removesuffix("ms")) for i in range(20)}
            self.assertGreaterEqual(min(delays), high * 2 / 3)
            self.assertLessEqual(max(delays), high)
            self.assertGreater(len(delays), 5)

    def test_default_limit_does_not_shorten_the_backoff(self) -> None:
        self.assertGreaterEqual(int(self.outcome_of(ValueError(), backoff="1h")["delay"][:-2]), 2_400_000)

    def outcome_of(self, error: BaseException, **options: Any) -> kvd.Json:
        async def fail(job: kvd.Job) -> None:
            raise error

        self.stop.clear()
        self.node = MockNode(self, self.serve)
        self.deliver("a")
        with self.working(self.connect(self.node), "q", fail, visibility=600, **options):
            until(self.settles)
        return self.settles()[0][0]

    def test_reason_has_all_causes_despite_a_cycle(self) -> None:
        outer, inner, hidden = RuntimeError("outer"), OSError("inner"), KeyError("hidden")
        outer.__cause__, outer.__context__, inner.__context__ = inner, hidden, ValueError("root")
        inner.__context__.__cause__ = outer
        want = "RuntimeError: outer; caused by OSError: inner; caused by ValueError: root"
        self.assertEqual(self.outcome_of(outer)["reason"], want)

    def test_log_has_the_name_of_a_job(self) -> None:
        self.deliver("a", name="mail/17")
        with self.working(self.client, "q", self.fail_job):
            until(self.settles)
        self.assertEqual(self.logs, ["queue 'q': attempt 1 at message 'mail/17' failed"])

    def test_reason_is_cut(self) -> None:
        self.assertEqual(self.outcome_of(ValueError("\udcff" + "é" * 5000))["reason"], "ValueError: ?" + "é" * 505)

    @unittest.skipUnless(hasattr(builtins, "ExceptionGroup"), "needs Python 3.11")
    def test_groups(self) -> None:
        group = getattr(builtins, "ExceptionGroup")
        reason = self.outcome_of(group("tasks", [KeyError(1), group("more", [ValueError("declined")])]))["reason"]
        self.assertRegex(reason, "tasks.*KeyError: 1.*more.*ValueError: declined")
        snoozed = self.outcome_of(group("tasks", [kvd.Snooze(30)]))
        self.assertEqual(snoozed, {"id": "a", "outcome": "release", "delay": "30000ms"})

    def test_claim_counts_from_the_end_of_the_wait(self) -> None:
        async def handle(job: kvd.Job) -> None:
            renewed_first[job.id] = job.id in self.outcomes("renew")

        renewed_first: dict[str, bool] = {}
        with self.working(self.client, "q", handle, visibility=600, concurrency=2):
            until(self.counts)
            self.clock.advance(410)
            self.deliver("fresh", waited=410)
            until(lambda: renewed_first and len(self.counts()) == 2)
            self.clock.advance(410)
            self.missing.add("expired")
            self.deliver("expired", "replayed")
            until(lambda: self.outcomes("ack").get("replayed"))
        self.assertEqual(renewed_first, {"fresh": False, "replayed": True})

    def test_missing_job_aborts_its_handler(self) -> None:
        async def handle(job: kvd.Job) -> None:
            self.clock.advance(200)
            await self.until(lambda: job.lost and self.new_client is kvd.Client)

        self.missing.add("a")
        self.deliver("a")
        with self.working(self.client, "q", handle, visibility=600):
            until(lambda: len(self.counts()) == 2)
        self.assertEqual(self.kinds(), {"renew"})
        self.assertEqual(self.outcomes("renew")["a"]["visibility"], "600000ms")
        self.assertRegex(self.logs[0], "attempt 1 at message a is aborted")

    def test_unconfirmed_renewal_fails_the_job(self) -> None:
        async def handle(job: kvd.Job) -> None:
            try:
                self.clock.advance(200)
                await self.until(self.settles)
                self.clock.advance(340)
                await self.until(lambda: job.lost)
            finally:
                self.may_settle.set()

        self.may_settle.clear()
        self.deliver("a")
        with self.working(self.client, "q", handle, visibility=600):
            until(lambda: self.outcomes("fail"))
        self.assertEqual(self.outcomes("fail")["a"]["reason"], "the job was not renewed in time")
        self.assertEqual(self.outcomes("ack"), {})

    def test_own_ack_that_overtakes_a_renewal_does_not_abort_the_handler(self) -> None:
        async def handle(job: kvd.Job) -> None:
            def respond_after_renewal(_: Request) -> Response:
                self.clock.advance(200)
                until(lambda: job.lost)
                return Response({})

            acking = self.connect(MockNode(self, respond_after_renewal)).ack("q", job)
            await (acking or self.note(job))
            self.started.append("continued")

        self.missing.add("a")
        self.deliver("a")
        with self.working(self.client, "q", handle, visibility=600):
            until(lambda: "continued" in self.started)
        self.assertEqual((self.kinds(), self.logs), ({"renew"}, []))

    def test_suspect_job_runs_alone(self) -> None:
        async def handle(job: kvd.Job) -> None:
            self.started.append(job.id)
            await self.until(lambda: job.id in finished)

        finished: set[str] = set()
        self.deliver("neighbor")
        self.deliver("suspect", alone=True)
        with self.working(self.client, "q", handle, concurrency=5, visibility=600):
            until(self.settles)
            self.assertEqual(self.settles(), [[{"id": "suspect", "outcome": "release", "alone": True}]])
            self.may_settle.clear()
            finished.add("neighbor")
            self.deliver("again", alone=True)
            time.sleep(0.5)
            self.assertEqual((self.started, self.counts()), (["neighbor"], [5, 4]))
            self.may_settle.set()
            until(lambda: "again" in self.started)
            time.sleep(0.5)
            self.assertEqual(self.counts(), [5, 4, 5])
            finished.add("again")
            until(lambda: len(self.counts()) == 4)

    def test_stop_keeps_a_suspect_job_isolated(self) -> None:
        async def handle(job: kvd.Job) -> None:
            self.started.append(job.id)
            await self.until(self.stop.is_set)
            raise ValueError

        self.deliver("suspect", alone=True)
        with self.working(self.client, "q", handle, visibility=600):
            until(lambda: self.started)
        self.assertEqual(self.settles(), [[{"id": "suspect", "outcome": "release", "alone": True}]])

    def test_full_quota_neither_ends_nor_blocks_the_worker(self) -> None:
        async def handle(job: kvd.Job) -> None:
            if job.id == "a":
                raise ValueError

        self.settle_failures = [failure(507, "over_quota")] * 2
        self.pops.put(failure(507, "over_quota"))
        self.deliver("a")
        self.deliver("b")
        with self.working(self.client, "q", handle, visibility=600):
            until(lambda: len(self.settles()) == 3)
        sent = [job["outcome"] + " " + job["id"] for jobs in self.settles() for job in jobs]
        self.assertEqual(sent, ["fail a", "ack b", "ack b"])

    def test_next_pop_waits_for_the_outcome_of_a_suspect_job(self) -> None:
        self.may_settle.clear()
        self.deliver("suspect", alone=True)
        with self.working(self.client, "q", self.note, concurrency=5, visibility=600):
            until(self.settles)
            time.sleep(0.5)
            counts = self.counts()
            self.may_settle.set()
            until(lambda: len(self.counts()) == 2)
        self.assertEqual(counts, [5])

    def test_snooze_is_limited_to_the_longest_delay(self) -> None:
        self.assertEqual(self.outcome_of(kvd.Snooze(time.time()))["delay"], "315360000000ms")

    def test_long_reasons_fit_through_a_default_proxy(self) -> None:
        async def fail(job: kvd.Job) -> None:
            raise ValueError("\0" * 2000)

        self.may_settle.clear()
        self.deliver(*map(str, range(400)))
        with self.working(self.client, "q", fail, concurrency=400, visibility=600):
            until(lambda: len(self.logs) >= 400)
            self.may_settle.set()
            until(lambda: len(self.outcomes("fail")) == 400)
        self.assertLess(max(len(request.body) for request in self.node.requests), 1 << 20)

    def test_failed_settle_is_repeated_before_the_next_pop(self) -> None:
        self.settle_failures = [failure(500, "internal"), Response(b"oops", 500)]
        self.deliver("a")
        with self.working(self.client, "q", self.note, visibility=600):
            until(lambda: len(self.settles()) == 3)
            self.assertLessEqual(len(self.counts()), 2)
        self.assertEqual(self.settles(), [[{"id": "a", "outcome": "ack"}]] * 3)

    def test_permanent_error_ends_the_worker_after_its_handlers(self) -> None:
        async def handle(job: kvd.Job) -> None:
            await self.until(lambda: len(self.counts()) == 2)

        self.deliver("a")
        self.pops.put(failure(403, "denied"))
        self.assertRaisesRegex(kvd.Error, "^denied", self.work, self.client, "q", handle, concurrency=2)
        self.assertEqual(list(self.outcomes("ack")), ["a"])


class TestAsync(TestBlocking):
    new_client = kvd.AsyncClient
    blocked_seconds = 6

    async def block_in_first(self, job: kvd.Job) -> None:
        self.started.append(job.id)
        if job.id == "blocks":
            self.clock.advance(self.blocked_seconds)

    def test_time_limit_begins_with_the_handler(self) -> None:
        self.deliver("blocks", "neighbor")
        with self.working(self.client, "q", self.block_in_first, concurrency=2, timeout=5, visibility=600):
            until(lambda: sum(map(len, self.settles())) == 2)
        self.assertEqual((list(self.outcomes("fail")), list(self.outcomes("ack"))), (["blocks"], ["neighbor"]))

    def test_job_that_is_lost_before_its_handler_begins_keeps_its_attempt(self) -> None:
        self.blocked_seconds = 600
        self.deliver("blocks", "neighbor")
        with self.working(self.client, "q", self.block_in_first, concurrency=2, visibility=600):
            until(lambda: len(self.outcomes("fail") | self.outcomes("release")) == 2)
        self.assertEqual((self.started, list(self.outcomes("release"))), (["blocks"], ["neighbor"]))
